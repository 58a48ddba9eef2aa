//! The decisions of `dfs access import`, without I/O: what a file says, and what follows for each identity.

use crate::{arguments, json};
use dfs_client::v1::{Cred, IdentityRow, Role};
use dfs_proto::access::{GROUPS_MAX, check_name};
use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

/// The leader takes a lifetime, so the end of an imported identity is only close to that in the file.
const EXPIRY_TOLERANCE_MS: u64 = 60_000;

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("it is not what `dfs access export` prints: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error("it is not valid UTF-16")]
    Encoding,
    #[error("identity {name:?}: {problem}")]
    Identity { name: String, problem: Problem },
}

#[derive(Debug, thiserror::Error)]
pub enum Problem {
    #[error("{0}")]
    Name(String),
    #[error("it is there twice")]
    Twice,
    #[error("expected the role machine, or the role user with a user and at most {GROUPS_MAX} groups")]
    Role,
    #[error("its path must begin with /")]
    Path,
    #[error("{0:?} is not a time such as 2030-01-31T12:00:00Z")]
    Time(String),
}

/// Editors add a byte order mark, and PowerShell saves a command's output as UTF-16.
fn to_utf8(bytes: &[u8]) -> Result<Vec<u8>, FileError> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => String::from_utf16le(rest),
        [0xfe, 0xff, rest @ ..] => String::from_utf16be(rest),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => return Ok(rest.into()),
    };
    text.map(String::into_bytes).map_err(|_| FileError::Encoding)
}

/// The rules in a file. Each has a path, but no root yet.
pub fn parse(bytes: &[u8]) -> Result<Vec<IdentityRow>, FileError> {
    let file: json::IdentityFile = serde_json::from_slice(&to_utf8(bytes)?)?;

    let mut names = BTreeSet::new();
    let mut rules = Vec::new();
    for entry in &file.identities {
        let rule = if names.insert(&entry.name) { rule_of(entry) } else { Err(Problem::Twice) };
        rules.push(rule.map_err(|problem| FileError::Identity { name: entry.name.clone(), problem })?);
    }
    Ok(rules)
}

fn rule_of(entry: &json::ExportedIdentity) -> Result<IdentityRow, Problem> {
    let role = Role::named(&entry.role).filter(|role| matches!(role, Role::User | Role::Machine));
    let user =
        |user: &json::User| Cred::with_groups(user.uid, [user.gid].into_iter().chain(user.groups.clone()));
    let rule = IdentityRow {
        name: check_name(&entry.name).map_err(Problem::Name)?,
        role: role.ok_or(Problem::Role)?.into(),
        path: entry.path.as_bytes().to_vec().into(),
        read_only: entry.read_only,
        root_squash: entry.root_squash,
        user: entry.user.as_ref().and_then(user),
        expires_ms: millis(entry.expires.as_deref())?,
        revoked_ms: millis(entry.revoked.as_deref())?,
        ..IdentityRow::default()
    };

    if !rule.path.starts_with(b"/") {
        return Err(Problem::Path);
    }
    if rule.fits_role() { Ok(rule) } else { Err(Problem::Role) }
}

/// Only a missing time is 0, which means never.
fn millis(text: Option<&str>) -> Result<u64, Problem> {
    let Some(text) = text else { return Ok(0) };
    let since = arguments::utc_time(text).and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let ms = since.and_then(|since| u64::try_from(since.as_millis()).ok());
    Ok(ms.ok_or_else(|| Problem::Time(text.to_owned()))?.max(1))
}

/// `--map FROM=TO`, without trailing slashes.
#[derive(Clone, Debug)]
pub struct Mapping {
    from: String,
    to: String,
}

impl Mapping {
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        match text.split_once("=/") {
            Some((from, to)) if from.starts_with('/') => Ok(Self {
                from: from.trim_end_matches('/').to_owned(),
                to: format!("/{to}").trim_end_matches('/').to_owned(),
            }),
            _ => Err("expected two absolute paths, as in /projects=/standby/projects"),
        }
    }
}

/// The path after the mapping with the longest match.
pub fn map_path(mappings: &[Mapping], path: &[u8]) -> Vec<u8> {
    let matches = mappings.iter().filter_map(|mapping| {
        let rest = path.strip_prefix(mapping.from.as_bytes())?;
        matches!(rest, [] | [b'/', ..]).then_some((mapping, rest))
    });

    let Some((mapping, rest)) = matches.min_by_key(|(_, rest)| rest.len()) else { return path.into() };
    let mapped = [mapping.to.as_bytes(), rest.strip_suffix(b"/").unwrap_or(rest)].concat();
    if mapped.is_empty() { b"/".into() } else { mapped }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Create,
    Change,
    Revoke,
    None,
}

impl Action {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Change => "change",
            Self::Revoke => "revoke",
            Self::None => "none",
        }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error("it was revoked or has expired here; --force creates it again")]
    Ended,
    #[error("the file revokes it, but it was created here after that; --force revokes it")]
    Newer,
    #[error("the file gives it another directory or a further group; --force changes it")]
    Wider,
    #[error("it has another {0} here; revoke it, and import with --force")]
    Differs(&'static str),
}

/// `here`: this cluster's identities of that name.
pub fn decide(
    wanted: &IdentityRow,
    here: &[IdentityRow],
    now_ms: u64,
    force: bool,
) -> Result<Action, Conflict> {
    let Some(current) = here.iter().find(|row| row.is_active(now_ms)) else {
        return match (wanted.is_active(now_ms), here.is_empty() || force) {
            (false, _) => Ok(Action::None),
            (true, true) => Ok(Action::Create),
            (true, false) => Err(Conflict::Ended),
        };
    };

    let uid = |row: &IdentityRow| row.user.as_ref().map(|user| user.uid);
    let is_same_holder = current.role == wanted.role && uid(current) == uid(wanted);
    if !wanted.is_active(now_ms) {
        if !is_same_holder || wanted.revoked_ms == 0 {
            return Ok(Action::None);
        }

        // It may be a new identity of that person, or the old one from an earlier file.
        let is_older = current.created_ms <= wanted.revoked_ms;
        return if is_older || force { Ok(Action::Revoke) } else { Err(Conflict::Newer) };
    }

    if !is_same_holder {
        return Err(Conflict::Differs("role or user"));
    }
    if (current.read_only, current.root_squash) != (wanted.read_only, wanted.root_squash) {
        return Err(Conflict::Differs("setting of read-only or root squash"));
    }
    if current.expires_ms.abs_diff(wanted.expires_ms) > EXPIRY_TOLERANCE_MS {
        return Err(Conflict::Differs("expiry time"));
    }

    if (current.root, &current.user) == (wanted.root, &wanted.user) {
        Ok(Action::None)
    } else if force || current.covers(wanted) {
        Ok(Action::Change)
    } else {
        Err(Conflict::Wider)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANN: &str = r#"{"name": "ann", "role": "user", "path": "/a", "read_only": false, "root_squash": false,
        "user": {"uid": 1, "gid": 2, "groups": [3]}, "expires": null, "revoked": null}"#;

    fn file(entries: &str) -> String {
        format!(r#"{{"identities": [{entries}]}}"#)
    }

    fn ann() -> IdentityRow {
        parse(file(ANN).as_bytes()).unwrap().remove(0)
    }

    #[test]
    fn a_file_is_read_as_people_save_it() {
        let text = format!("\u{feff}{}\r\n", file(ANN).replace('\n', "\r\n"));
        let wide: Vec<_> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(parse(text.as_bytes()).unwrap(), [ann()]);
        assert_eq!(parse(&wide).unwrap(), [ann()]);
    }

    #[test]
    fn a_mistake_lifts_no_restriction() {
        for (right, wrong) in [
            ("read_only", "readonly"),
            (r#""path": "/a","#, ""),
            ("/a", ""),
            (r#""role": "user""#, r#""role": "machine""#),
            (r#""role": "user""#, r#""role": "admin""#),
            (r#""expires": null"#, r#""expires": "soon""#),
            ("[3]", "[4294967295]"),
        ] {
            assert!(parse(file(&ANN.replace(right, wrong)).as_bytes()).is_err(), "{wrong}");
        }
        assert!(parse(file(&format!("{ANN},{ANN}")).as_bytes()).is_err());
    }

    #[test]
    fn the_longest_whole_prefix_is_mapped() {
        let mappings = ["/=/site", "/a/=/b", "/a/x=/"].map(|text| Mapping::parse(text).unwrap());
        for (path, mapped) in
            [("/", "/site"), ("/ab", "/site/ab"), ("/a", "/b"), ("/a/c", "/b/c"), ("/a/x", "/")]
        {
            assert_eq!(map_path(&mappings, path.as_bytes()), mapped.as_bytes());
        }
        assert!(["a=/b", "/a=b", "/a=", "/a"].iter().all(|text| Mapping::parse(text).is_err()));
    }

    #[test]
    fn only_force_widens_or_revives() {
        let with_groups =
            |groups: &[u32]| IdentityRow { user: Cred::with_groups(1, groups.to_vec()), ..ann() };
        let revoked = IdentityRow { revoked_ms: 5, ..ann() };

        for (here, plain, forced) in [
            (vec![], Ok(Action::Create), Ok(Action::Create)),
            (vec![revoked.clone(), ann()], Ok(Action::None), Ok(Action::None)),
            (vec![revoked], Err(Conflict::Ended), Ok(Action::Create)),
            (vec![with_groups(&[2, 3, 4])], Ok(Action::Change), Ok(Action::Change)),
            (vec![with_groups(&[2])], Err(Conflict::Wider), Ok(Action::Change)),
            (vec![IdentityRow { root: 7, ..ann() }], Err(Conflict::Wider), Ok(Action::Change)),
        ] {
            assert_eq!([false, true].map(|force| decide(&ann(), &here, 10, force)), [plain, forced]);
        }

        for here in [IdentityRow { read_only: true, ..ann() }, IdentityRow { expires_ms: 1 << 40, ..ann() }] {
            assert!(matches!(decide(&ann(), &[here], 10, true), Err(Conflict::Differs(_))));
        }
    }

    #[test]
    fn a_revocation_ends_only_the_identity_that_it_meant() {
        let wanted = IdentityRow { revoked_ms: 5, ..ann() };
        let action = |here: &[IdentityRow]| decide(&wanted, here, 10, true).unwrap();

        assert_eq!(action(&[ann()]), Action::Revoke);
        assert_eq!(action(&[]), Action::None);
        let newer = [IdentityRow { created_ms: 6, ..ann() }];
        assert_eq!(
            (decide(&wanted, &newer, 10, false), action(&newer)),
            (Err(Conflict::Newer), Action::Revoke)
        );
        assert_eq!(action(&[IdentityRow { user: Cred::with_groups(9, [2]), ..ann() }]), Action::None);
    }
}
