//! The cache modes (`-o cache=`): which opens use the kernel's pages for `read` and `write`.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheMode {
    /// Only those of files that cannot change.
    Exact,
    /// Also those of files that another mount may change.
    Kernel,
}
