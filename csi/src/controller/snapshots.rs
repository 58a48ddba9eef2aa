//! A CSI snapshot is a snapshot of the volume's directory, and a record that says which volume that is.

use super::Controller;
use super::records::{self, SnapshotRecord};
use super::store::{SNAPSHOTS, Store};
use crate::error::{Result, found, refuse, required, unless};
use crate::id::Id;
use crate::spec as csi;
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::{CreateSnapshot, Snapshot};
use dfs_client::{ErrorCode, Inode};

/// The temporary snapshot from which a volume is cloned. No id has an `@`.
pub fn clone_name(clone: &Id) -> String {
    format!("clone@{clone}")
}

pub fn describe(id: &Id, record: &SnapshotRecord, taken: &Snapshot) -> csi::Snapshot {
    let mut snapshot = csi::Snapshot {
        size_bytes: record.bytes.cast_signed(),
        snapshot_id: id.to_string(),
        source_volume_id: record.volume.to_string(),

        ready_to_use: true,
        ..csi::Snapshot::default()
    };

    let created = taken.created.unwrap_or_default();
    let time = snapshot.creation_time.get_or_insert_default();
    time.seconds = created.seconds;
    time.nanos = created.nanos.cast_signed();
    snapshot
}

impl Controller {
    pub async fn create_snapshot(
        &self,
        request: csi::CreateSnapshotRequest,
    ) -> Result<csi::CreateSnapshotResponse> {
        let id = Id::of_name(required("the name", &request.name)?);
        let source = required("the source volume id", &request.source_volume_id)?;
        if let Some(key) = super::parameters::own(&request.parameters).keys().next() {
            refuse!(InvalidArgument, "unknown parameter {key:?}: snapshots have none");
        }

        let store = self.store().await?;
        let _snapshot_turn = self.snapshots.wait(id.as_str()).await?;
        if let Some((record, taken, _)) = store.complete_snapshot(&id).await? {
            if record.volume.as_str() != source {
                refuse!(AlreadyExists, "snapshot {id} exists, and is of volume {}", record.volume);
            }
            return Ok(csi::CreateSnapshotResponse { snapshot: Some(describe(&id, &record, &taken)) });
        }

        let _volume_turn = self.volumes.wait(source).await?;
        let (volume, stored) = store.existing_volume(source).await?;
        let record = SnapshotRecord { volume, bytes: stored.bytes };
        // First the record, so that a deletion finds whatever an interruption leaves.
        store.write(&store.path(SNAPSHOTS, &id), &records::encode(&record)?).await?;
        let (taken, _) = store.take_snapshot(&record.volume, id.as_str()).await?;
        Ok(csi::CreateSnapshotResponse { snapshot: Some(describe(&id, &record, &taken)) })
    }

    pub async fn delete_snapshot(
        &self,
        request: csi::DeleteSnapshotRequest,
    ) -> Result<csi::DeleteSnapshotResponse> {
        let id = Id::parse(required("the snapshot id", &request.snapshot_id)?);
        let store = self.store().await?;
        let _snapshot_turn = self.snapshots.wait(&request.snapshot_id).await?;

        if let Some(id) = id
            && let Some(record) = store.snapshot(&id).await?
        {
            let _volume_turn = self.volumes.wait(record.volume.as_str()).await?;
            store.drop_snapshot(&record.volume, id.as_str()).await?;
            store.fs.remove(store.path(SNAPSHOTS, &id)).await?;
        }
        Ok(csi::DeleteSnapshotResponse {})
    }
}

impl Store {
    async fn find_snapshot(&self, volume: &Id, name: &str) -> Result<Option<(Snapshot, Inode)>> {
        let Some(data) = found(self.fs.inode(self.data_path(volume)).await)? else { return Ok(None) };
        Ok(data.history().await?.into_iter().find(|(snapshot, _)| snapshot.name == name))
    }

    pub async fn complete_snapshot(&self, id: &Id) -> Result<Option<(SnapshotRecord, Snapshot, Inode)>> {
        let Some(record) = self.snapshot(id).await? else { return Ok(None) };
        Ok(self.find_snapshot(&record.volume, id.as_str()).await?.map(|(taken, root)| (record, taken, root)))
    }

    pub async fn existing_snapshot(&self, id: &Id) -> Result<(SnapshotRecord, Inode)> {
        let Some((record, _, root)) = self.complete_snapshot(id).await? else {
            refuse!(NotFound, "there is no snapshot {id}")
        };
        Ok((record, root))
    }

    pub async fn take_snapshot(&self, volume: &Id, name: &str) -> Result<(Snapshot, Inode)> {
        let create =
            Op::CreateSnapshot(CreateSnapshot { name: name.to_owned().into(), ..CreateSnapshot::default() });
        unless(
            &[ErrorCode::ErrorExists],
            self.fs.inode(self.data_path(volume)).await?.change_tree(create).await,
        )?;

        // A deletion that began before the snapshot may have removed files from it.
        if self.volume(volume).await?.is_none() {
            self.drop_snapshot(volume, name).await?;
        }
        let Some(taken) = self.find_snapshot(volume, name).await? else {
            refuse!(NotFound, "volume {volume} or its snapshot has just been deleted")
        };
        Ok(taken)
    }

    pub async fn drop_snapshot(&self, volume: &Id, name: &str) -> Result<()> {
        if let Some(data) = found(self.fs.inode(self.data_path(volume)).await)? {
            found(data.change_tree(Op::DeleteSnapshot(name.to_owned().into())).await)?;
        }
        Ok(self.remove_if_empty(&self.fs.for_tree_removal(), volume).await?)
    }
}
