//! Finds the user's credential for a cluster: the file `~/.config/dfs/credentials/HOST:PORT`, named after one
//! of its masters.

use std::path::PathBuf;

/// The user's credential for these masters, if there is one.
pub fn find(masters: &[String]) -> Option<PathBuf> {
    let base = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    // Without HOME, as for a mount helper, this asks the user database.
    let dir = base.or_else(|| Some(std::env::home_dir()?.join(".config")))?.join("dfs/credentials");
    let names = masters.iter().filter(|master| !master.contains('/'));
    let names = names.flat_map(|master| [master.clone(), master.replace("localhost:", "127.0.0.1:")]);
    names.map(|name| dir.join(name)).find(|path| path.is_file())
}
