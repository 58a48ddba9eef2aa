//! The cache modes (`-o cache=`): which opens use the kernel's pages for `read` and `write`.
//!
//! No FUSE server can keep those pages exact while a file's size changes: the kernel pads a short read, zeroes
//! the last page without a lock, and reads a page before the size. So by default they serve only files that do
//! not change, and the mount's own cache serves the rest.

/// What a shared library begins with.
pub const ELF_MAGIC: &[u8] = b"\x7fELF";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheMode {
    /// Only those of files that cannot change.
    Exact,
    /// Also those of files that another mount may change. Before Linux 6.6, shared mappings need this.
    Kernel,
}

/// Whether a name is `NAME.so` or `NAME.so.VERSION`. Each mmap(2) of a direct descriptor drops the file's
/// pages for all processes, so every start of a program would take its libraries from the others.
pub fn is_library_name(name: &[u8]) -> bool {
    let mut suffixes = name.split(|byte| *byte == b'.').skip(1);
    suffixes.any(|suffix| suffix == b"so") && suffixes.all(|suffix| suffix.iter().all(u8::is_ascii_digit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_library_is_named_by_its_suffix_and_version() {
        for name in ["libc.so", "libc.so.6", "libssl.so.1.1", "_core.cpython-311-x86_64-linux-gnu.so"] {
            assert!(is_library_name(name.as_bytes()), "{name}");
        }
        for name in ["so", "also", "libc.so.log", "libc.socket", "so.1"] {
            assert!(!is_library_name(name.as_bytes()), "{name}");
        }
    }
}
