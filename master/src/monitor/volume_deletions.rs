//! Recognises the deletion of a Kubernetes volume in the audit log, which is no mass change. No I/O.
//!
//! The CSI controller creates the mark `DIRECTORY/deleting/ID`, empties `DIRECTORY/volumes/ID`, and then
//! removes the mark. Only those removals are exempt, and only for the admin that has made the mark.

use dfs_proto::v1::AuditRecord;
use lru::LruCache;
use std::num::NonZeroUsize;

const MARKS_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

pub struct VolumeDeletions {
    /// By the volume's path: the identity that deletes it.
    marks: LruCache<Vec<u8>, String>,
}

/// The path of the volume that this path marks.
fn marked_volume(path: &[u8]) -> Option<Vec<u8>> {
    let (dir, id) = path.split_at(path.iter().rposition(|byte| *byte == b'/')?);
    Some([dir.strip_suffix(b"/deleting")?, b"/volumes", id].concat())
}

impl VolumeDeletions {
    pub fn new() -> Self {
        Self { marks: LruCache::new(MARKS_MAX) }
    }

    /// Takes the next record, and returns whether it removes a file of a marked volume.
    pub fn explain<E>(
        &mut self,
        record: &AuditRecord,
        is_admin: impl FnOnce(&str) -> Result<bool, E>,
    ) -> Result<bool, E> {
        let Some(actor) = &record.actor else { return Ok(false) };
        if !record.error.is_empty() {
            return Ok(false);
        }

        match (record.op.as_str(), marked_volume(&record.path)) {
            ("create", Some(volume)) if is_admin(&actor.identity)? => {
                self.marks.put(volume, actor.identity.clone());
            }
            ("unlink", Some(volume)) if self.marks.pop(&volume).is_some() => {}
            ("unlink", _) if !self.marks.is_empty() => {
                let path = &record.path[..];
                let mut dirs = (0..path.len()).filter(|end| path[*end] == b'/').map(|end| &path[..end]);
                return Ok(dirs.any(|dir| self.marks.peek(dir) == Some(&actor.identity)));
            }
            _ => {}
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::Actor;

    #[test]
    fn only_the_admin_that_has_marked_a_volume_may_empty_it_unnoticed() {
        let mut deletions = VolumeDeletions::new();
        for (identity, op, path, is_explained) in [
            ("user", "create", "/k/deleting/a", false),
            ("user", "unlink", "/k/volumes/a/f", false),
            ("admin", "unlink", "/k/volumes/a/f", false),
            ("admin", "create", "/k/deleting/a", false),
            ("admin", "unlink", "/k/volumes/a/data/f", true),
            ("admin", "write", "/k/volumes/a/f", false),
            ("admin", "unlink", "/k/volumes/ab/f", false),
            ("user", "unlink", "/k/volumes/a/f", false),
            ("admin", "unlink", "/k/deleting/a", false),
            ("admin", "unlink", "/k/volumes/a/f", false),
        ] {
            let actor = Some(Actor { identity: identity.to_owned(), ..Actor::default() });
            let record =
                AuditRecord { actor, op: op.to_owned(), path: path.into(), ..AuditRecord::default() };
            let explained = deletions.explain(&record, |name| Ok::<_, ()>(name == "admin"));
            assert_eq!(explained, Ok(is_explained), "{identity} {op} {path}");
        }
    }
}
