//! Lists the files of `assets/`, so that the program includes each of them.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=assets");

    let mut files = Vec::new();
    find(Path::new("assets"), &mut files)?;
    files.sort();

    let names = files.iter().filter_map(|file| file.strip_prefix("assets").ok());
    let assets: Vec<_> = names.map(|name| format!("asset!({name:?})")).collect();
    let output = PathBuf::from(env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?);
    fs::write(output.join("assets.rs"), format!("[{}]", assets.join(", ")))
}

fn find(dir: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            find(&path, files)?;
        } else if ["html", "css", "js", "svg"].iter().any(|kind| path.extension() == Some(kind.as_ref())) {
            files.push(path);
        }
    }
    Ok(())
}
