//! The quotas and snapshot schedules of a mirrored tree.
//!
//! Each pass stores the source's beside the target's row. They are *dormant* there, so they can neither refuse a
//! change of the mirror nor take snapshots of a half-copied tree.
//!
//! ```text
//!   dormant ──promotion──▶ in force ──a new mirror's claim──▶ unsorted ──sort──▶ in force ──lift──▶ dormant
//! ```
//!
//! What is in force at a target is the site's *own*. The mirror never changes that.
//!
//! A promotion applies the pass's other settings, and records which it has left unapplied. A mirror back
//! lifts the former source's settings, except for that site's own and those that the other site has left
//! unapplied.
//!
//! A mirror with a confined credential at the target gets no more than that identity could set, even if an
//! admin promotes it. A list that exceeds 1 MiB when compressed, or 64 KiB for such a credential, is left out
//! with a warning.

use crate::claim::Claim;
use crate::error::{Error, Result};
use crate::plan::settings::{self, Key};
use crate::site::{ROOT, Site, Survey, unless};
use bytes::Bytes;
use dfs_proto::mirror::INODES_MAX;
use dfs_proto::v1::mirror_change::Op;
use dfs_proto::v1::mirror_settings::Stage;
use dfs_proto::v1::snapshot_change::Action;
use dfs_proto::v1::tree_setting::Value;
use dfs_proto::v1::{
    ChangesQuery, ErrorCode, Kind, MirrorPass, MirrorRow, MirrorSettings, SettingList, StoredSettings,
    TreeSetting,
};
use dfs_proto::{FsError, FsResult, InodeNo};
use futures::TryStreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;

/// More would not fit into a stored list. It also ends the listing of a source that never ends it.
const LISTED_MAX: usize = 1 << 20;

/// What a promotion has done with the settings of its pass.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Applied {
    pub count: usize,
    /// Each with the cause.
    pub unapplied: Vec<(TreeSetting, String)>,
}

impl Site {
    /// A stored list. Without an id it is empty.
    pub async fn stored_settings(&self, id: Option<u64>) -> FsResult<Vec<TreeSetting>> {
        if id.is_none() {
            return Ok(Vec::new());
        }

        let report = self.client.mirror_settings(&ROOT, self.dir, id, Bytes::new()).await?;
        Ok(report.stored.unwrap_or_default().list()?.settings)
    }

    /// None: it is missing or damaged, which must not prevent a promotion.
    async fn intact_settings(&self, id: Option<u64>) -> FsResult<Option<Vec<TreeSetting>>> {
        let list = unless(ErrorCode::ErrorStale, self.stored_settings(id).await);
        Ok(unless(ErrorCode::ErrorCorrupt, list)?.flatten())
    }

    /// None: the masters are too old to list them, or there are too many.
    async fn settings_in_force(&self) -> FsResult<Option<Vec<TreeSetting>>> {
        let mut all = Vec::new();
        let mut cursor = Bytes::new();
        while all.len() <= LISTED_MAX {
            let report = self.client.mirror_settings(&ROOT, self.dir, None, cursor.clone()).await?;
            let Some(page) = report.in_force else { break };

            all.extend(page.settings);
            if page.next <= cursor {
                return Ok(Some(all));
            }
            cursor = page.next;
        }
        Ok(None)
    }

    /// The settings that a source passes on to the mirror of `row`. A mirror back leaves its local ones behind.
    pub(crate) async fn settings_for(
        &self,
        row: &MirrorRow,
        found: &Survey,
    ) -> FsResult<Option<Vec<TreeSetting>>> {
        let Some(mut all) = self.settings_in_force().await? else { return Ok(None) };

        let own = reversed(row, found).and_then(|reversed| reversed.settings?.own);
        let local =
            settings::keys(self.stored_settings(own).await?.iter().filter(|setting| setting.is_local));
        all.retain(|setting| !local.contains(&settings::key(setting)));
        Ok(Some(all))
    }

    /// Gives settings the paths that their directories have in a snapshot, and drops those of later directories.
    async fn locate(&self, all: Vec<TreeSetting>, top: u64, snapshot: u64) -> FsResult<Vec<TreeSetting>> {
        let dirs: BTreeSet<_> = all.iter().map(|setting| setting.dir).filter(|dir| *dir != top).collect();
        let mut paths = BTreeMap::from([(top, Bytes::new())]);
        for inodes in Vec::from_iter(dirs).chunks(INODES_MAX) {
            let query = ChangesQuery { new: snapshot, inodes: inodes.to_vec(), ..ChangesQuery::default() };
            let mut pages = pin!(self.pages(query, Bytes::new(), async || 0));
            while let Some(page) = pages.try_next().await? {
                let names = page.changes.into_iter().filter(|change| change.action() == Action::Added);
                paths.extend(names.map(|name| (name.ino, name.path)));
            }
        }

        let locate =
            |setting: TreeSetting| Some(TreeSetting { path: paths.get(&setting.dir)?.clone(), ..setting });
        Ok(all.into_iter().filter_map(locate).collect())
    }
}

/// The source's row, if it is that of the mirror which `row` reverses.
fn reversed<'s>(row: &MirrorRow, source: &'s Survey) -> Option<&'s MirrorRow> {
    source.row.as_ref().filter(|other| row.reverses == Some(other.id))
}

/// Whether the masters have refused this one setting, and would do so again.
fn is_refusal(error: &FsError) -> bool {
    use ErrorCode::{ErrorInvalid, ErrorNameTooLong, ErrorNoSpace, ErrorNotPermitted, ErrorNotSupported};
    matches!(
        error.code,
        ErrorInvalid | ErrorNameTooLong | ErrorNoSpace | ErrorNotPermitted | ErrorNotSupported
    )
}

impl Claim {
    /// Returns the list's id. None: it is too large.
    async fn store(&self, settings: Vec<TreeSetting>) -> FsResult<Option<u64>> {
        let list = StoredSettings::new(&SettingList { settings, next: Bytes::new() });
        let Some(list) = unless(ErrorCode::ErrorTooBig, list)? else { return Ok(None) };

        let id = list.id;
        if self.row.setting_lists().any(|stored| stored == id) {
            return Ok(Some(id));
        }

        let Site { client, dir } = &self.target;
        let stored = client.change_mirror(&ROOT, *dir, Op::Store(list), None).await;
        Ok(unless(ErrorCode::ErrorTooBig, stored)?.map(|()| id))
    }

    fn settings(&mut self) -> &mut MirrorSettings {
        self.row.settings.get_or_insert_default()
    }

    /// Stores the source's settings for a pass whose snapshot has just been taken. None: they cannot be carried.
    pub(crate) async fn carry_settings(
        &self,
        source: &Site,
        found: &Survey,
        snapshot: u64,
    ) -> Result<Option<u64>> {
        if !self.target.client.stores_mirror_settings() {
            return Ok(None);
        }
        let Some(all) = source.settings_for(&self.row, found).await.map_err(Error::Source)? else {
            return Ok(None);
        };

        let located = source.locate(all, found.dir, snapshot).await.map_err(Error::Source)?;
        Ok(self.store(located).await?)
    }

    /// Makes the tree's settings dormant at a target that was writable until this mirror began.
    pub(crate) async fn suspend_settings(&mut self, source: &Site, found: &Survey) -> Result {
        if self.row.settings.is_some_and(|state| state.stage() == Stage::Unsorted) {
            self.sort_settings(source, found).await?;
            self.save().await?;
        }

        if self.lift_settings().await? {
            self.settings().set_stage(Stage::Dormant);
            self.save().await?;
        }
        Ok(())
    }

    async fn sort_settings(&mut self, source: &Site, found: &Survey) -> Result {
        let reversed = reversed(&self.row, found);
        let unapplied = reversed.and_then(|row| row.settings?.unapplied);
        let lacking = settings::keys(&source.stored_settings(unapplied).await.map_err(Error::Source)?);
        let lacks_all = self.row.reverses.is_some() && unapplied.is_none();
        // A tenant there could not be trusted with the quotas of its own root.
        let lacks_top_quotas = reversed.is_some_and(|row| row.confined_to == found.dir);
        let is_lacking = |setting: &TreeSetting| {
            let is_top_quota = setting.path.is_empty() && matches!(setting.value, Some(Value::Quota(_)));
            lacks_all || (lacks_top_quotas && is_top_quota) || lacking.contains(&settings::key(setting))
        };

        let common = match reversed {
            Some(row) => {
                let id = row.last_complete.as_ref().and_then(|pass| pass.settings);
                source.stored_settings(id).await.map_err(Error::Source)?
            }
            None => {
                self.target.stored_settings(self.row.base.as_ref().and_then(|pass| pass.settings)).await?
            }
        };

        let earlier = self.row.settings.unwrap_or_default();
        let earlier_own = self.target.stored_settings(earlier.own).await?;
        let in_force = self.target.settings_in_force().await?;
        let is_listed = in_force.is_some();
        let sorted = settings::sort(in_force.unwrap_or_default(), &earlier_own, is_lacking, &common);

        let own = self.store(sorted.own).await?;
        let former = self.store(sorted.former).await?;
        let stranded = self.store(sorted.stranded).await?;
        if !is_listed || own.and(former).and(stranded).is_none() {
            // What cannot be recorded stays in force.
            self.settings().set_stage(Stage::Dormant);
            return Ok(());
        }

        // The common pass can be promoted until a pass has ended.
        if unapplied.is_some() {
            let id = self.store(common).await?;
            for pass in
                [&mut self.row.base, &mut self.row.last, &mut self.row.last_complete].into_iter().flatten()
            {
                pass.settings = id;
            }
        }

        self.row.settings =
            Some(MirrorSettings { stage: Stage::InForce.into(), own, former, stranded, ..earlier });
        Ok(())
    }

    /// The keys of the site's own settings. None: no others may be in force.
    async fn own_settings(&self) -> FsResult<Option<BTreeSet<Key>>> {
        let Some(state) = self.row.settings.filter(|state| state.stage() == Stage::InForce) else {
            return Ok(None);
        };
        Ok(self.target.intact_settings(state.own).await?.map(|own| settings::keys(&own)))
    }

    /// Removes the tree's settings, which an interrupted promotion may have left too. Returns whether there
    /// could be any.
    pub(crate) async fn lift_settings(&self) -> Result<bool> {
        let Some(own) = self.own_settings().await? else { return Ok(false) };

        let mut lifted = self.target.settings_in_force().await?.unwrap_or_default();
        lifted.retain(|setting| !own.contains(&settings::key(setting)));
        for setting in &lifted {
            let removal = settings::removal(setting);
            let removed = self.target.client.apply_setting(&ROOT, InodeNo(setting.dir), &removal).await;
            unless(ErrorCode::ErrorNotPermitted, removed)?;
        }
        Ok(true)
    }

    /// Records which settings are the site's own, before a promotion adds others. The caller saves the row.
    pub(crate) async fn record_own_settings(&mut self) -> Result {
        let state = self.row.settings.unwrap_or_default();
        if state.stage() == Stage::InForce || !self.target.client.stores_mirror_settings() {
            return Ok(());
        }
        let Some(in_force) = self.target.settings_in_force().await? else { return Ok(()) };

        // This makes room: it deletes the lists that an interrupted mirror has stored.
        self.save().await?;

        let earlier_own = self.target.intact_settings(state.own).await?.unwrap_or_default();
        let own = if state.stage() == Stage::Unsorted {
            settings::sort(in_force, &earlier_own, |_| true, &[]).own
        } else {
            settings::own_at_promotion(in_force, &earlier_own)
        };

        if let own @ Some(_) = self.store(own).await? {
            self.row.settings = Some(MirrorSettings { stage: Stage::InForce.into(), own, ..state });
        }
        Ok(())
    }

    /// Puts the settings of a pass in force. None: it has carried none. The caller saves the row.
    pub(crate) async fn apply_settings(&mut self, pass: Option<&MirrorPass>) -> Result<Option<Applied>> {
        let carried = pass.or(self.row.last.as_ref()).and_then(|pass| pass.settings);
        let former = self.row.settings.and_then(|state| state.former);
        let Some(id) = carried.or(former) else { return Ok(None) };

        let own = self.own_settings().await?;
        let Some(mut all) = self.target.intact_settings(Some(id)).await? else { return Ok(None) };
        // The leader cannot run a schedule until the promotion ends.
        all.sort_by_key(|setting| settings::key(setting).1);

        let top = self.target.survey().await?.dir;
        let mut applied = Applied::default();
        for setting in all {
            match self.apply_setting(&setting, own.as_ref(), top).await {
                Ok(()) => applied.count += 1,
                Err(error) if is_refusal(&error) => applied.unapplied.push((setting, error.message)),
                Err(error) => return Err(error.into()),
            }
        }

        if carried.is_some() {
            let unapplied = applied.unapplied.iter().map(|(setting, _)| setting.clone()).collect();
            self.settings().unapplied = self.store(unapplied).await?;
        }
        Ok(Some(applied))
    }

    /// `top`: the target's number in the whole cluster, which a confined identity may see as that of `/`.
    async fn apply_setting(
        &self,
        setting: &TreeSetting,
        own: Option<&BTreeSet<Key>>,
        top: u64,
    ) -> FsResult<()> {
        let refusal = |text| FsError::new(ErrorCode::ErrorNotPermitted, text);
        let own = own.ok_or_else(|| refusal("the target's own settings could not be recorded"))?;

        crate::apply::names_of(&setting.path)?;
        let root = self.target.client.getattr(self.target.dir).await?;
        let found = self.target.find(root, &setting.path).await?;
        let dir = found.filter(|dir| dir.kind() == Kind::Dir && InodeNo(dir.ino).is_live());
        let dir = dir.ok_or_else(|| refusal("the target has no such directory"))?;

        let number = if setting.path.is_empty() { top } else { dir.ino };
        if own.contains(&(number, settings::key(setting).1)) {
            return Err(refusal("the target has its own"));
        }
        self.target.client.apply_setting(&ROOT, InodeNo(dir.ino), setting).await
    }
}
