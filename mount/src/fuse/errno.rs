//! The errno with which the kernel is told of an error.

use dfs_proto::v1::ErrorCode;
use fuser::Errno;

#[must_use]
pub fn errno(code: ErrorCode) -> Errno {
    Errno::from_i32(dfs_client::errno(code))
}

/// Whether an error is a fault of the cluster and not an ordinary answer to a program: worth a line in the
/// log.
#[must_use]
pub fn is_fault(code: ErrorCode) -> bool {
    matches!(errno(code).code(), libc::EIO | libc::ETIMEDOUT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_has_an_errno_and_only_faults_are_eio_or_a_time_out() {
        let mut faults = Vec::new();
        for number in 0..=255 {
            if let Ok(code) = ErrorCode::try_from(number) {
                assert!(errno(code).code() > 0);
                if is_fault(code) {
                    faults.push(number);
                }
            }
        }
        assert_eq!(faults, [0, 23, 24, 40, 41, 42, 43, 44, 45, 46, 47, 48, 49, 50, 51]);
        assert_eq!(errno(ErrorCode::ErrorNotFound).code(), libc::ENOENT);
        assert_eq!(errno(ErrorCode::ErrorNoDeviceAddress).code(), libc::ENXIO);
    }
}
