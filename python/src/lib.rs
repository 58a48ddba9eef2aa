//! The native part of the Python package: the library's facade as blocking calls. `dfs/` adapts them to fsspec.

#![expect(clippy::needless_pass_by_value, reason = "PyO3 converts the arguments into owned values")]

mod buffer;
mod client;
mod error;
mod file;
mod info;
mod process;
mod session;
mod transfer;
mod watch;

#[pyo3::pymodule(gil_used = true)]
mod _native {
    #[pymodule_export]
    use crate::client::Client;
    #[pymodule_export]
    use crate::file::File;
    #[pymodule_export]
    use crate::process::after_fork_in_child;
    #[pymodule_export]
    use crate::session::end_sessions;
    #[pymodule_export]
    use crate::watch::Watch;
}
