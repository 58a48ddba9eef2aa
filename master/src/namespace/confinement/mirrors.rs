//! The leader's part in mirrors: who may claim a target, and that no other session buffers writes to it.

use crate::leader::store_failed;
use crate::namespace::link::SessionLink;
use crate::state::kv::Tx;
use crate::state::{self, mirrors};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{Answer, ErrorCode, MirrorClaim, MirrorReport, mutation};
use dfs_proto::{FsError, FsResult, InodeNo, SessionId};
use prost::Message;
use std::io;

fn read<T>(result: io::Result<T>) -> FsResult<T> {
    result.map_err(|error| store_failed("reading a mirror", &error))
}

/// Refuses an inode in the target of another session's mirror.
pub fn check_writable(link: &SessionLink, ino: InodeNo) -> FsResult<()> {
    read(mirrors::fence::check_writable(&*link.namespace.kv(), link.session, ino))?
}

/// Puts the caller's identity into the change of a mirror.
pub fn stamp(link: &SessionLink, op: &mut mutation::Op) {
    if let mutation::Op::Tree(change) = op
        && let Some(mirror) = &mut change.mirror
    {
        mirror.identity.clone_from(&link.actor.identity);
    }
}

fn is_running(link: &SessionLink, session: u64) -> bool {
    link.namespace.tables().sessions.get(&SessionId(session)).is_some_and(|session| session.attached)
}

pub fn check_claim(link: &SessionLink, dir: InodeNo, claim: &MirrorClaim) -> FsResult<()> {
    let kv = link.namespace.kv();
    let is_admin = link.rule.is_admin || link.rule.identity == 0;
    let forbidden = |text: String| Err(FsError::new(ErrorCode::ErrorNotPermitted, text));
    if !is_admin && claim.first.as_ref().is_some_and(|first| first.has_own_files) {
        return forbidden(
            "only an admin credential can make a directory with files a mirror's target".into(),
        );
    }

    let Some(row) = read(mirrors::row(&Tx::new(&*kv), dir))? else { return Ok(()) };
    if !is_admin && row.identity != link.actor.identity {
        return forbidden(format!("this mirror needs the credential of {}, or of an admin", row.identity));
    }

    let holder = read(mirrors::fence::around(&*kv, dir))?.unwrap_or_default().session;
    if !claim.displaces && holder != link.session.get() && is_running(link, holder) {
        let host = read(state::session(&*kv, SessionId(holder)))?.unwrap_or_default().host;
        return Err(FsError::new(
            ErrorCode::ErrorExists,
            format!("another mirror to it is running on {host}"),
        ));
    }
    Ok(())
}

/// Adds to a report which mirrors are connected.
pub fn complete_report(link: &SessionLink, answer: &mut Answer) {
    if let Some(Body::Data(data)) = &mut answer.body
        && let Ok(mut report) = MirrorReport::decode(&data[..])
    {
        for target in &mut report.targets {
            target.is_running = is_running(link, target.session);
        }
        *data = report.encode_to_vec().into();
    }
}
