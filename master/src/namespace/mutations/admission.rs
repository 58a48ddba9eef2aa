//! Admission of a synchronous mutation with respect to write barriers: it raises one, needs a pass, or
//! neither.

use crate::leader::{LeaderResult, store_failed};
use crate::namespace::confinement::mirrors;
use crate::namespace::link::SessionLink;
use crate::namespace::write_barrier::{Barrier, Pass};
use crate::namespace::{charges, recall_guard};
use crate::state::kv::{Tx, at_one_moment};
use crate::state::{self, Applied, feature_level, snapshots};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::mutation::Op;
use dfs_proto::v1::{self, Answer, Cred, Timestamp, command, mirror_change, tree_change};
use dfs_proto::{FsError, FsResult, InodeNo, SessionId};

/// What a mutation holds until it is applied.
#[derive(Default)]
pub struct Admission {
    pub barrier: Option<Barrier>,
    _pass: Option<Pass>,
}

pub async fn admit(
    link: &SessionLink,
    op: &Op,
    cred: &Cred,
    seq: u64,
    earlier: &[v1::EarlierSession],
) -> LeaderResult<Admission> {
    if let Some((dir, change)) = barrier_of(op) {
        super::ended(link, earlier).await;
        if let Some(mirror_change::Op::Claim(claim)) = op.mirror_op() {
            mirrors::check_claim(link, dir, claim)?;
        }
        drop(recall_guard::see(link, dir).await?);

        // In this order: the first attempt of a repeated request may be applied at any time.
        let outcome = dry_run(link, op, cred);
        let sessions = earlier.iter().map(|before| SessionId(before.session)).chain([link.session]);
        if state::is_answered(&*link.namespace.kv(), sessions, seq).unwrap_or(false) {
            return Ok(Admission::default());
        }

        outcome?;
        check_lock(link, dir, change)?;
        let barrier = Barrier::raise(&link.namespace, dir, change).await?;
        // Another claim may have had the barrier first.
        if let Some(mirror_change::Op::Claim(claim)) = op.mirror_op() {
            mirrors::check_claim(link, dir, claim)?;
        }
        return Ok(Admission { barrier: Some(barrier), _pass: None });
    }

    let needs_pass = match op {
        Op::Rename(rename) => rename.parent != rename.new_parent,
        Op::SetAttr(set) => set.size.is_some(),
        Op::Link(_) | Op::Fallocate(_) => true,
        _ => false,
    };

    // A refusal is final once it is in the log.
    if let Some(ino) = charges::contended_inode(&link.namespace, op) {
        let exceeds_quota =
            || dry_run(link, op, cred).is_err_and(|error| error.code == v1::ErrorCode::ErrorQuota);
        let mut wait = charges::Wait::default();
        while exceeds_quota() && wait.for_closes(&link.namespace, ino).await? {}
    }

    let inos = || op.inodes().into_iter().copied().map(InodeNo).collect();
    Ok(Admission {
        barrier: None,
        _pass: if needs_pass { Some(Pass::take(&link.namespace, inos()).await) } else { None },
    })
}

/// The directory and the change for which a mutation needs a barrier.
fn barrier_of(op: &Op) -> Option<(InodeNo, &tree_change::Op)> {
    /// A claim ends all write leases in the tree, as a new quota does.
    static AS_FOR_QUOTA: tree_change::Op = tree_change::Op::SetQuota(v1::Quota { bytes: None, files: None });

    let Op::Tree(tree) = op else { return None };
    let change = match op.mirror_op() {
        Some(mirror_change::Op::Claim(_)) => &AS_FOR_QUOTA,
        _ => tree.op.as_ref().filter(|change| Barrier::is_needed(change))?,
    };
    Some((InodeNo(tree.ino), change))
}

/// The state machine compares a snapshot's lock with the state's time, which a wrong clock may have advanced.
fn check_lock(link: &SessionLink, dir: InodeNo, change: &tree_change::Op) -> FsResult<()> {
    let tree_change::Op::DeleteSnapshot(name) = change else { return Ok(()) };
    let hash_key = link.namespace.leader.master.cluster()?.hash_key.as_ref().try_into().unwrap_or_default();
    let row = at_one_moment(&*link.namespace.kv(), |kv| snapshots::find(&Tx::new(kv), &hash_key, dir, name))
        .map_err(|error| store_failed("reading a snapshot", &error))?;

    let time = link.namespace.leader.master.clock.reading();
    if row.is_some_and(|row| time.is_locked(&row)) {
        return Err(FsError::new(v1::ErrorCode::ErrorNotPermitted, snapshots::LOCKED));
    }
    Ok(())
}

/// Applies a mutation without storing the result, so that only a caller with the permission can make writers
/// wait.
fn dry_run(link: &SessionLink, op: &Op, cred: &Cred) -> FsResult<()> {
    let master = &link.namespace.leader.master;
    let command = v1::Command {
        now: Some(Timestamp::from_system(master.env.clock.system())),
        cred: Some(cred.clone()),
        scope: link.rule.scope.clone(),
        body: Some(command::Body::Mutation(v1::Mutation { op: Some(op.clone()) })),
        ..v1::Command::default()
    };

    let batch = v1::Batch { version: feature_level::batch_version(master.level()?), commands: vec![command] };
    let applied = at_one_moment(&*link.namespace.kv(), |kv| state::apply(kv, &batch));
    match applied.map_err(|error| store_failed("checking a command", &error))?.1.pop() {
        Some(Applied::Answer(Answer { body: Some(Body::Failure(failure)) })) => Err(failure.into()),
        _ => Ok(()),
    }
}
