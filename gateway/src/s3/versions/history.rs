//! The versions of one key, as they were a moment ago.

use super::label::{Label, NULL_ID, nanos};
use crate::files::found;
use crate::s3::errors::Result;
use crate::s3::key::version_prefix;
use crate::s3::object::Object;
use crate::s3::record::Record;
use crate::s3::slot::Slot;
use crate::sorted_dirs::View;
use dfs_client::Inode;
use dfs_proto::posix::attr::FLAG_IMMUTABLE;
use dfs_proto::tree::S3_TAGS_XATTR;
use s3s::crypto::{Checksum, Md5};

/// The label that S3 has given an object. A change through a mount voids it.
pub fn stored_label(object: &Object) -> Option<Label> {
    Label::parse(&object.record.content.as_ref()?.version)
}

/// What an object without a label is known by.
struct Unlabelled {
    fingerprint: u64,
    changed_ns: u64,
}

impl Unlabelled {
    fn of(object: &Object) -> Self {
        let attr = object.inode.attr();
        let born = nanos(attr.btime.unwrap_or_default());
        let modified = nanos(object.mtime().unwrap_or_default());
        let state = format!("{born} {modified} {}", object.etag().value());
        let fingerprint = u128::from_be_bytes(Md5::checksum(state.as_bytes())) as u64;
        Self { fingerprint, changed_ns: nanos(attr.ctime.unwrap_or_default()) }
    }

    /// It is the version `null`, unless the key has another.
    fn label(&self, archived: &[Label]) -> Label {
        let twin = archived.iter().find(|label| label.random == self.fingerprint && !label.is_marker);
        twin.copied().unwrap_or_else(|| Label {
            time_ns: self.changed_ns.max(time_after(archived.first())),
            random: self.fingerprint,
            is_marker: false,
            is_null: !archived.iter().any(|label| label.is_null),
        })
    }
}

fn time_after(label: Option<&Label>) -> u64 {
    label.map_or(0, |label| label.time_ns.saturating_add(1))
}

/// Which versions a key has.
#[derive(Debug, Default)]
pub struct Labels {
    pub current: Option<Label>,
    /// Newest first.
    pub archived: Vec<Label>,
}

impl Labels {
    /// Stands for a removal that has left no marker: one through a mount, or an interrupted one.
    pub fn implied_marker(&self) -> Option<Label> {
        let newest = self.archived.first().filter(|newest| self.current.is_none() && !newest.is_marker)?;
        Some(Label {
            time_ns: time_after(Some(newest)),
            random: newest.random,
            is_marker: true,
            is_null: false,
        })
    }

    /// All of them, beginning with the latest.
    pub fn all(&self) -> impl Iterator<Item = Label> {
        let twin = self.current.and_then(|current| self.find_archived(current));
        let replaces_null = self.current.is_some_and(|current| current.is_null);
        let older = self
            .archived
            .iter()
            .filter(move |label| Some(*label) != twin && !(replaces_null && label.is_null));
        self.current.or(self.implied_marker()).into_iter().chain(older.copied())
    }

    /// The exact name comes first: a mount can add files beside a locked twin.
    pub fn find(&self, id: &str) -> Option<Label> {
        let exact = Label::parse(id).filter(|label| !label.is_null && self.archived.contains(label));
        exact.or_else(|| self.all().find(|label| label.has_id(id)))
    }

    pub fn is_current(&self, label: Label) -> bool {
        self.current.is_some_and(|current| current.is_same(label))
    }

    pub fn is_archived(&self, label: Label) -> bool {
        self.find_archived(label).is_some()
    }

    pub(super) fn find_archived(&self, label: Label) -> Option<&Label> {
        match self.archived.binary_search_by(|archived| label.cmp(archived)) {
            Ok(at) => self.archived.get(at),
            Err(_) => self.archived.iter().find(|archived| archived.is_same(label)),
        }
    }

    /// The label in the name of a version's twin, which may have another time.
    pub(super) fn as_archived(&self, label: Label) -> Label {
        self.find_archived(label).copied().unwrap_or(label)
    }

    /// A new version follows all others, also if the clocks disagree.
    pub fn next(&self, now_ns: u64, is_marker: bool, is_null: bool) -> Label {
        let time_ns = now_ns.max(time_after(self.current.as_ref())).max(time_after(self.archived.first()));
        Label { time_ns, random: rand::random(), is_marker, is_null }
    }

    /// The same for a label that was chosen earlier. Its id still names it if it needs a later time.
    pub fn next_as(&self, label: Label) -> Label {
        Label { random: label.random, ..self.next(label.time_ns, label.is_marker, label.is_null) }
    }
}

pub struct History {
    pub labels: Labels,
    /// The object that has the key. It is the latest version, whatever the archive has.
    pub current: Option<Object>,
    pub(super) dir: Option<Inode>,
    /// The archived version `null`, which has a fixed name and so can be replaced.
    pub(super) null: Option<Inode>,
}

impl Slot<'_> {
    pub(super) fn version_name(&self, label: Label) -> Vec<u8> {
        [version_prefix(self.is_dir()), &label.id()].concat().into_bytes()
    }

    pub async fn history(&self) -> Result<History> {
        let mut history = self.read_history(self.current().await?).await?;

        // A put may have come between the two reads.
        if history.labels.implied_marker().is_some()
            && let Some(current) = self.current().await?
        {
            history = self.read_history(Some(current)).await?;
        }
        Ok(history)
    }

    pub(super) async fn read_history(&self, current: Option<Object>) -> Result<History> {
        let dir = self.archive_dir().await?;
        let mut archived = Vec::new();
        let mut null = None;

        if let Some(dir) = &dir {
            let prefix = version_prefix(self.is_dir());
            let names = found(self.store.tenant.dirs.view(dir, View::Archive).await)?.unwrap_or_default();
            let first = names.partition_point(|name| **name < *prefix.as_bytes());
            for id in names[first..].iter().map_while(|name| name.strip_prefix(prefix.as_bytes())) {
                if id != NULL_ID.as_bytes() {
                    archived.extend(
                        str::from_utf8(id).ok().and_then(Label::parse).filter(|label| !label.is_null),
                    );
                } else if let Some((file, label)) = self.read_null(dir).await? {
                    archived.push(label);
                    null = Some(file);
                }
            }
        }

        archived.sort_unstable_by(|a, b| b.cmp(a));
        let is_null_locked = null.as_ref().is_some_and(|file| file.attr().flags & FLAG_IMMUTABLE != 0);
        let hides_locked = |label: &Label| label.is_null && is_null_locked && !archived.contains(label);
        let label_of = |object| {
            stored_label(object)
                .filter(|label| !hides_locked(label))
                .unwrap_or_else(|| Unlabelled::of(object).label(&archived))
        };
        let labels = Labels { current: current.as_ref().map(label_of), archived };
        Ok(History { labels, current, dir, null })
    }

    async fn read_null(&self, dir: &Inode) -> Result<Option<(Inode, Label)>> {
        let unknown = Label { is_null: true, ..Label::default() };
        let Some(file) = found(dir.child(&self.version_name(unknown)).await)? else { return Ok(None) };
        let Some(object) = self.load_twin(file, unknown).await? else { return Ok(None) };

        // The user may not be able to read its record.
        let time_ns = nanos(object.mtime().unwrap_or_default());
        let label =
            stored_label(&object).filter(|label| label.is_null).unwrap_or(Label { time_ns, ..unknown });
        Ok(Some((object.inode, label)))
    }

    /// Whether this key's archive has the twin of a labelled object.
    pub async fn has_twin_of(&self, object: &Object) -> Result<bool> {
        let Some(label) = stored_label(object).filter(|label| !label.is_null) else { return Ok(false) };
        let twin = async {
            let Some(dir) = self.archive_dir().await? else { return Ok(None) };
            Ok(found(dir.child(&self.version_name(label)).await)?)
        };
        Ok(super::unless_denied(twin.await)?.flatten().is_some())
    }

    /// The archived file of a version or a marker.
    pub async fn archived(&self, history: &History, label: Label) -> Result<Option<Object>> {
        let stored = history.labels.find_archived(label);
        match (&history.dir, stored) {
            (Some(_), Some(stored)) if stored.is_null => {
                self.load_archived(history.null.clone(), *stored).await
            }
            (Some(dir), Some(stored)) => self.archived_in(dir, *stored).await,
            _ => Ok(None),
        }
    }

    pub(super) async fn archived_in(&self, dir: &Inode, label: Label) -> Result<Option<Object>> {
        self.load_archived(found(dir.child(&self.version_name(label)).await)?, label).await
    }

    /// A locked file's record cannot change, so later tags are an attribute of their own.
    async fn load_archived(&self, file: Option<Inode>, label: Label) -> Result<Option<Object>> {
        let Some(file) = file.filter(Inode::is_file) else { return Ok(None) };
        let Some(mut object) = self.load_twin(file, label).await? else { return Ok(None) };

        let attributes = if object.is_in_session() {
            &self.store.tenant.attributes
        } else {
            &self.store.gateway.tenants.own_attributes
        };
        if let Some(json) = found(attributes.get(object.readable(), S3_TAGS_XATTR).await)?.flatten() {
            object.record =
                Record { tags: serde_json::from_slice(&json).unwrap_or_default(), ..object.record };
        }
        Ok(Some(object))
    }

    /// A version's object. The archived one is preferred, because a lock protects only that.
    pub async fn version(&self, history: &History, label: Label) -> Result<Option<Object>> {
        let current = history.current.as_ref().filter(|_| history.labels.current == Some(label));
        Ok(self.archived(history, label).await?.or_else(|| current.cloned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(time_ns: u64) -> Label {
        Label { time_ns, random: time_ns, ..Label::default() }
    }

    fn null(time_ns: u64) -> Label {
        Label { is_null: true, ..version(time_ns) }
    }

    fn all(current: Option<Label>, archived: &[Label]) -> Vec<Label> {
        Labels { current, archived: archived.into() }.all().collect()
    }

    #[test]
    fn the_current_object_is_the_latest_and_is_listed_once() {
        assert_eq!(all(Some(version(2)), &[version(3), version(2)]), [version(2), version(3)]);
        assert_eq!(all(Some(null(5)), &[version(3), null(2)]), [null(5), version(3)]);
    }

    #[test]
    fn a_missing_object_has_a_marker() {
        let marker = Label { is_marker: true, ..version(4) };
        assert_eq!(all(None, &[marker, version(3)]), [marker, version(3)]);
        assert_eq!(all(None, &[version(3)]), [Label { random: 3, ..marker }, version(3)]);
        assert_eq!(all(None, &[]), []);
    }

    #[test]
    fn a_new_version_follows_a_clock_that_is_ahead() {
        let labels = Labels { current: Some(version(7)), archived: vec![version(9)] };
        assert_eq!([5, 20].map(|now_ns| labels.next(now_ns, false, false).time_ns), [10, 20]);
    }

    #[test]
    fn a_file_from_a_mount_replaces_no_version_and_keeps_its_id() {
        let file = Unlabelled { fingerprint: 77, changed_ns: 5 };
        assert!(file.label(&[version(1)]).is_null);

        let label = file.label(&[null(8)]);
        assert_eq!((label.time_ns, label.is_null), (9, false));
        assert_eq!(file.label(&[label, null(8)]), label);
        assert!(Unlabelled { changed_ns: 50, ..file }.label(&[null(8)]).has_id(&label.id()));
    }
}
