//! Creates and expands volumes. A volume is marked for deletion until it is complete, so an interrupted
//! creation leaves nothing behind.

use super::Controller;
use super::parameters::{self, Parameters, Sizes, quota};
use super::queries::describe;
use super::records::{self, Source, VolumeRecord};
use super::snapshots::clone_name;
use super::store::{DELETING, Store, VOLUMES};
use crate::capability::Capability;
use crate::error::{Result, refuse, required};
use crate::id::Id;
use crate::spec::{self as csi, volume_content_source};
use crate::walk::walk;

use dfs_client::Inode;
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{Attr, SetAttr, SetTrash, TierPolicy};

/// As that of an emptyDir: a pod of any user can write.
const DATA_MODE: u32 = 0o777;

fn source_of(request: &csi::CreateVolumeRequest) -> Result<Option<Source>> {
    let Some(source) = &request.volume_content_source else { return Ok(None) };
    let parsed = match &source.r#type {
        Some(volume_content_source::Type::Snapshot(source)) => {
            Id::parse(&source.snapshot_id).map(Source::Snapshot)
        }
        Some(volume_content_source::Type::Volume(source)) => Id::parse(&source.volume_id).map(Source::Volume),
        None => refuse!(InvalidArgument, "the content source is empty"),
    };
    if parsed.is_none() {
        refuse!(NotFound, "the content source does not exist");
    }
    Ok(parsed)
}

impl Controller {
    pub async fn create_volume(
        &self,
        request: csi::CreateVolumeRequest,
    ) -> Result<csi::CreateVolumeResponse> {
        let id = Id::of_name(required("the name", &request.name)?);
        Capability::check_all(&request.volume_capabilities)?;
        if !request.mutable_parameters.is_empty() {
            refuse!(InvalidArgument, "the driver has no mutable parameters");
        }
        let sizes = Sizes::parse(request.capacity_range.as_ref())?;
        let parameters = parameters::own(&request.parameters);
        let class = Parameters::parse(&parameters)?;
        let source = source_of(&request)?;

        let store = self.store().await?;
        let _turn = self.volumes.wait(id.as_str()).await?;
        store.finish_deletion(&id).await?;
        if let Some(existing) = store.volume(&id).await? {
            if !sizes.contains(existing.bytes)
                || existing.parameters != parameters
                || existing.source != source
            {
                refuse!(AlreadyExists, "volume {id} exists with another size, source or parameters");
            }
            return Ok(csi::CreateVolumeResponse { volume: Some(describe(&id, existing)) });
        }

        let record =
            VolumeRecord { bytes: sizes.choose(store.size_of(source.as_ref()).await?)?, parameters, source };
        store.build(&id, &record, &class).await?;

        tracing::info!(volume = %id, bytes = record.bytes, "created a volume");
        Ok(csi::CreateVolumeResponse { volume: Some(describe(&id, record)) })
    }

    pub async fn controller_expand_volume(
        &self,
        request: csi::ControllerExpandVolumeRequest,
    ) -> Result<csi::ControllerExpandVolumeResponse> {
        if request.capacity_range.is_none() {
            refuse!(InvalidArgument, "the capacity range is missing");
        }
        let sizes = Sizes::parse(request.capacity_range.as_ref())?;

        let store = self.store().await?;
        let _turn = self.volumes.wait(&request.volume_id).await?;
        let (id, mut record) = store.existing_volume(&request.volume_id).await?;
        if sizes.min > record.bytes {
            record.bytes = sizes.min;
            store.raise_quota(&id, record.bytes).await?;
            store.write(&store.record_path(&id), &records::encode(&record)?).await?;
        }
        Ok(csi::ControllerExpandVolumeResponse {
            capacity_bytes: record.bytes.cast_signed(),
            node_expansion_required: false,
        })
    }
}

impl Store {
    async fn size_of(&self, source: Option<&Source>) -> Result<Option<u64>> {
        Ok(match source {
            None => None,
            Some(Source::Volume(id)) => Some(self.existing_volume(id.as_str()).await?.1.bytes),
            Some(Source::Snapshot(id)) => Some(self.existing_snapshot(id).await?.0.bytes),
        })
    }

    /// It keeps a higher limit that an admin has set.
    pub async fn raise_quota(&self, id: &Id, bytes: u64) -> Result<()> {
        let data = self.fs.inode(self.data_path(id)).await?;
        let usage = data.query_tree(Topic::Usage).await?.usages.pop();
        let present = usage.and_then(|usage| usage.quota).unwrap_or_default();

        let mut wanted = quota(bytes);
        wanted.bytes = wanted.bytes.max(present.bytes);
        wanted.files = wanted.files.max(present.files);
        Ok(data.change_tree(Op::SetQuota(wanted)).await?)
    }

    async fn build(&self, id: &Id, record: &VolumeRecord, class: &Parameters) -> Result<()> {
        self.check_replicas(class).await?;
        let tier = self.tier_policy(class).await?;

        let cloned = if let Some(Source::Volume(source)) = &record.source { source.as_str() } else { "" };
        self.fs.write(self.path(DELETING, id), cloned).await?;
        let Some(mark) = self.lock_mark(id).await? else {
            refuse!(Aborted, "another controller has removed volume {id}")
        };

        let top = self.ensure_dir(&self.path(VOLUMES, id), 0o700).await?;
        top.change_tree(Op::SetTrash(SetTrash { seconds: class.trash_s })).await?;

        let data = self.ensure_dir(&self.data_path(id), DATA_MODE).await?;
        let inherited = top.attr();
        let policy = Attr {
            replicas: class.replicas.unwrap_or(inherited.replicas),
            erasure: class.erasure.or(inherited.erasure),
            tier: tier.or(inherited.tier),
            classes: class.classes.or(inherited.classes),
            ..Attr::default()
        };
        apply_policy(data.clone(), policy).await?;

        if let Some(source) = &record.source {
            self.fill(id, &data, source).await?;
            // A clone has its source's policy.
            walk(&top, |inode| apply_policy(inode, policy)).await?;
        }

        data.change_tree(Op::SetQuota(quota(record.bytes))).await?;
        self.ensure_identity(id).await?;
        self.write(&self.record_path(id), &records::encode(record)?).await?;
        self.remove_mark(mark).await
    }

    /// The masters accept any factor, but the volume would not have it, and no daemon could be stopped.
    async fn check_replicas(&self, class: &Parameters) -> Result<()> {
        let Some(replicas) = class.replicas else { return Ok(()) };
        let daemons = self.admin.status().await?.nodes.len();
        if replicas as usize > daemons {
            refuse!(InvalidArgument, "parameter replicas: {replicas} exceeds the {daemons} chunk daemons");
        }
        Ok(())
    }

    async fn tier_policy(&self, class: &Parameters) -> Result<Option<TierPolicy>> {
        let Some(name) = &class.tier else { return Ok(None) };
        let report = self.fs.inode("/").await?.query_tree(Topic::Storage).await?.storage.unwrap_or_default();
        let Some(tier) = report.tiers.iter().find(|tier| tier.name == *name) else {
            refuse!(InvalidArgument, "there is no tier {name:?}: see `dfs tier ls`")
        };
        Ok(Some(TierPolicy { tier: tier.id, after_s: class.tier_after_s, ..TierPolicy::default() }))
    }

    async fn fill(&self, id: &Id, data: &Inode, source: &Source) -> Result<()> {
        let outcome = match source {
            Source::Snapshot(snapshot) => data.clone_tree(&self.existing_snapshot(snapshot).await?.1).await,
            Source::Volume(volume) => {
                let name = clone_name(id);
                let outcome = data.clone_tree(&self.take_snapshot(volume, &name).await?.1).await;
                self.drop_snapshot(volume, &name).await?;
                outcome
            }
        };

        match outcome?.failures.pop() {
            Some((path, error)) => {
                Err(error.during(format!("cloning {:?}", String::from_utf8_lossy(&path))).into())
            }
            None => Ok(()),
        }
    }
}

async fn apply_policy(inode: Inode, policy: Attr) -> dfs_client::FsResult<()> {
    let replicas = Some(policy.replicas).filter(|wanted| *wanted != inode.attr().replicas);
    let change = SetAttr { replicas, ..SetAttr::copying_form(&policy, inode.attr()) };
    if change.sets_policy() && (inode.is_dir() || inode.is_file()) {
        inode.set(change).await?;
    }
    Ok(())
}
