//! What the restore of a snapshot makes of each name. It reads both trees, and changes nothing.

use super::diff::{attrs_differ, is_same_inode};
use super::exposure::Guards;
use super::model::{Model, Relation};
use super::originals::Originals;
use super::{History, NewFiles, RestoreOptions, Target, is_dir};
use dfs_proto::tree::{S3_ARCHIVE, S3_SETTINGS};
use dfs_proto::v1::{Attr, ErrorCode};
use dfs_proto::{FsError, FsResult, InodeNo};

/// One name: what the snapshot has there, and what is there now.
pub(super) struct Pair {
    pub target: Target,
    pub source: Attr,
    pub live: Option<Attr>,
    /// Those of `target` after the restore.
    pub guards: Guards,
}

/// The names of a directory in the snapshot, and the live ones that the restore removes.
pub(super) struct Comparison {
    pub pairs: Vec<Pair>,
    pub surplus: Vec<(Target, Attr)>,
}

/// What a restore makes of a file.
pub(super) struct Plan {
    pub model: Model,
    /// The model has narrower permissions than the snapshot.
    pub is_narrowed: bool,
    /// The live file equals the model.
    pub is_current: bool,
}

impl History<'_> {
    /// The attributes to restore, and whether they are narrower than the snapshot's.
    pub(super) async fn choose_model(
        self,
        pair: &Pair,
        options: RestoreOptions,
        originals: &Originals,
    ) -> FsResult<(Model, bool)> {
        let source = &pair.source;
        let wanted = self.model(source).await?;
        if options.reopen {
            return Ok((wanted, false));
        }

        let mut model = wanted.clone();
        // A confined session's root has a number of its own.
        let is_in_place = |live: Attr| is_same_inode(source, &live) || InodeNo(live.ino) == InodeNo::ROOT;
        if !pair.live.is_some_and(is_in_place) {
            if let Some(moved) = originals.find(self, source).await?
                && model.opens(&moved)
            {
                model = model.kept_closed(&moved, Relation::Other);
            }
            model = model.kept_behind(&pair.guards, &originals.places(self, source).await?);
        }

        if let Some(live) = &pair.live {
            let present = self.access_model(live).await?;
            if model.opens(&present) {
                model = model.kept_closed(&present, self.relation(&wanted, live).await?);
            }
        }

        let is_narrowed = model != wanted;
        Ok((model, is_narrowed))
    }

    /// Fails for a directory that neither its former nor its present owner may get with the other's files.
    async fn relation(self, wanted: &Model, live: &Attr) -> FsResult<Relation> {
        let source = &wanted.attr;
        let is_same = is_same_inode(source, live);
        // An earlier restore has made another inode with the same content.
        let may_be_equal = !is_dir(source) && source.size == live.size && (is_same || source.uid == live.uid);
        if may_be_equal && matches!(self.data_differs(source, live).await, Ok(false)) {
            return Ok(Relation::SameContent);
        }

        if is_same && (live.uid == self.cred.uid || wanted.was_open_to(live.uid)) {
            return Ok(Relation::Successor);
        }
        if is_same && is_dir(source) {
            let text = "its present owner could not read it in the snapshot: \
                        restore to another path, or give it back to its former owner";
            return Err(FsError::new(ErrorCode::ErrorExists, text));
        }
        Ok(Relation::Other)
    }

    /// None: it is as in the snapshot.
    pub(super) async fn plan(
        self,
        pair: &Pair,
        options: RestoreOptions,
        originals: &Originals,
    ) -> FsResult<Option<Plan>> {
        let source = &pair.source;
        let comparable = pair.live.filter(|live| source.nlink > 1 || live.nlink == 1);
        if let Some(live) = &comparable
            && matches!(self.differs(source, live).await, Ok(false))
        {
            return Ok(None);
        }

        let (model, is_narrowed) = self.choose_model(pair, options, originals).await?;
        let mut is_current = false;
        if let Some(live) = &comparable
            && is_narrowed
            && !attrs_differ(&model.attr, live)
        {
            is_current = self.xattrs(live).await.is_ok_and(|xattrs| xattrs == model.xattrs)
                && matches!(self.data_differs(source, live).await, Ok(false));
        }
        Ok(Some(Plan { model, is_narrowed, is_current }))
    }

    /// `guards`: those of the names in `dir`.
    pub(super) async fn compare(
        self,
        source: &Attr,
        dir: &Attr,
        path: &[u8],
        guards: &Guards,
        new_files: NewFiles,
    ) -> FsResult<Comparison> {
        let mut wanted = self.entries(source).await?;
        let mut present = self.entries(dir).await?;
        let below = |name| Target::below(InodeNo(dir.ino), path, name);

        // A bucket keeps its settings, such as a block of public access, and the versions that it has gained.
        if present.remove(S3_SETTINGS).is_some() {
            wanted.remove(S3_SETTINGS);
        }
        let is_in_archive = path.split(|byte| *byte == b'/').any(|name| name == S3_ARCHIVE);

        let mut pairs = Vec::new();
        for (name, source) in wanted {
            pairs.push(Pair {
                live: present.remove(&name),
                target: below(name),
                source,
                guards: guards.clone(),
            });
        }

        present.remove(S3_ARCHIVE);
        if new_files == NewFiles::Keep || is_in_archive {
            present.clear();
        }
        Ok(Comparison {
            pairs,
            surplus: present.into_iter().map(|(name, attr)| (below(name), attr)).collect(),
        })
    }
}
