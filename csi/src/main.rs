//! dfs-csi: the CSI driver.

fn main() -> std::process::ExitCode {
    dfs_env::runtime::ignore_hangup();
    dfs_csi::main()
}
