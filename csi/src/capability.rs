//! How a caller wants to use a volume.

use crate::error::{Result, refuse};
use crate::spec::VolumeCapability;
use crate::spec::volume_capability::AccessType;
use crate::spec::volume_capability::access_mode::Mode;

/// Mount options that would replace the volume, its identity or its recovery.
const RESERVED: [&str; 7] = ["credential", "config", "masters", "subdir", "snapshot", "remount", "norecover"];

#[derive(Debug)]
pub struct Capability {
    pub mode: Mode,
    pub options: Vec<String>,
    /// The pod's `fsGroup`.
    pub group: Option<u32>,
}

impl Capability {
    /// The file system type is ignored: the provisioner may have a default such as ext4.
    pub fn parse(capability: Option<&VolumeCapability>) -> Result<Self> {
        let Some(capability) = capability else {
            refuse!(InvalidArgument, "the volume capability is missing")
        };
        let Some(AccessType::Mount(mount)) = &capability.access_type else {
            refuse!(InvalidArgument, "dfs has only volumes of the mode Filesystem")
        };
        let mode = capability.access_mode.unwrap_or_default().mode();
        if mode == Mode::Unknown {
            refuse!(InvalidArgument, "the access mode is missing");
        }

        let mut names = mount
            .mount_flags
            .iter()
            .flat_map(|list| list.split(','))
            .filter_map(|option| option.split('=').next());
        if let Some(name) = names.find(|name| RESERVED.contains(&name.trim())) {
            refuse!(InvalidArgument, "a volume cannot have the mount option {name}");
        }

        let group = Some(&mount.volume_mount_group).filter(|group| !group.is_empty());
        let Ok(group) = group.map(|group| group.parse()).transpose() else {
            refuse!(InvalidArgument, "the mount group {:?} is not a number", mount.volume_mount_group)
        };
        Ok(Self {
            mode,
            options: mount.mount_flags.iter().map(|list| list.trim().to_owned()).collect(),
            group,
        })
    }

    pub fn check_all(capabilities: &[VolumeCapability]) -> Result<()> {
        Self::parse(capabilities.first())?;
        capabilities.iter().try_for_each(|one| Self::parse(Some(one)).map(drop))
    }

    pub fn is_read_only(&self) -> bool {
        let has_option = self.options.iter().any(|list| list.split(',').any(|option| option.trim() == "ro"));
        has_option || matches!(self.mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::volume_capability::{AccessMode, MountVolume};

    #[test]
    fn no_option_changes_what_is_mounted() {
        let is_accepted = |list: &str| {
            let mount = MountVolume { mount_flags: vec![list.to_owned()], ..MountVolume::default() };
            let access_mode = Some(AccessMode { mode: Mode::MultiNodeMultiWriter.into() });
            Capability::check_all(&[VolumeCapability {
                access_mode,
                access_type: Some(AccessType::Mount(mount)),
            }])
            .is_ok()
        };
        assert_eq!(
            ["noatime,read_cache=1GiB,cache_dir=/a,cache_size=9GiB", " config=/a", "ro,credential=/a"]
                .map(is_accepted),
            [true, false, false]
        );
    }
}
