//! systemd as a holder: its descriptor store outlasts every process of the unit (sd_notify(3)).

use super::Held;
use sd_notify::NotifyState;
use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

/// In the order of [`Held::descriptors`].
const NAMES: [&str; 2] = ["fuse", "crash-table"];

pub fn supervises(is_foreground: bool) -> bool {
    is_foreground && std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Whether the unit has a descriptor store that is large enough. systemd tells that from version 254.
pub fn offers_store(is_foreground: bool) -> bool {
    let size = std::env::var("FDSTORE").ok().and_then(|size| size.parse::<usize>().ok());
    supervises(is_foreground) && size >= Some(NAMES.len())
}

pub fn store(held: &Held) -> io::Result<()> {
    release()?;
    for (name, descriptor) in NAMES.into_iter().zip(held.descriptors()) {
        // If it polled the device, every request would wake it.
        let state = [NotifyState::FdStore, NotifyState::FdName(name), NotifyState::Custom("FDPOLL=0")];
        sd_notify::notify_with_fds(&state, &[descriptor])?;
    }
    Ok(())
}

pub fn release() -> io::Result<()> {
    NAMES
        .into_iter()
        .try_for_each(|name| sd_notify::notify(&[NotifyState::FdStoreRemove, NotifyState::FdName(name)]))
}

/// What an earlier process of the unit has stored. Call it once.
pub fn take() -> Option<Held> {
    let passed: Vec<_> = sd_notify::listen_fds_with_names().ok()?.collect();
    let numbers = NAMES.iter().filter_map(|wanted| passed.iter().find(|(_, name)| name == wanted));
    // SAFETY: systemd has passed these descriptors to this process, and nothing else in it uses them.
    Held::open(numbers.map(|(number, _)| unsafe { OwnedFd::from_raw_fd(*number) }).collect()).ok()
}
