//! A backup file while it is written: it gets its name only when it is complete, verified and durable.

use super::source::Source;
use crate::StartError;
use crate::encryption::WrappingKey;
use dfs_env::Env;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

pub fn failed(text: impl std::fmt::Display) -> StartError {
    StartError::Failed(text.to_string().replace('\n', " "))
}

/// A backup that is being written. Dropping it unfinished removes the file.
pub struct Draft {
    file: fs::File,
    path: PathBuf,
}

impl Draft {
    /// Creates a uniquely named file beside `out`, since another process may be writing a backup of the same
    /// name.
    pub fn new(env: &Env, out: &Path) -> Result<Self, StartError> {
        let mut path = out.as_os_str().to_owned();
        path.push(format!(".{:016x}.part", env.random()));
        let path = PathBuf::from(path);
        // The file reveals every name in the file system.
        let mut options = fs::OpenOptions::new();
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options.read(true).write(true).create_new(true).open(&path);
        let file = file.map_err(|error| failed(format!("{}: {error}", path.display())))?;
        Ok(Self { file, path })
    }

    pub async fn add(&self, env: &Env, data: &bytes::Bytes) -> Result<(), StartError> {
        let wrong = |error: io::Error| failed(format!("{}: {error}", self.path.display()));
        let mut file = self.file.try_clone().map_err(wrong)?;
        let data = data.clone();
        env.blocking(move || file.write_all(&data)).await.map_err(wrong)
    }

    /// Syncs and verifies the file, and gives it its final name. Returns the index of the last log entry that
    /// it covers.
    pub async fn finish(
        self,
        env: &Env,
        out: &Path,
        cluster: String,
        keys: Vec<WrappingKey>,
    ) -> Result<u64, StartError> {
        let wrong = |error: io::Error| failed(format!("{}: {error}", self.path.display()));
        let file = self.file.try_clone().map_err(wrong)?;
        let path = self.path.clone();
        let (out, dir) = (out.to_owned(), directory(out));
        let finish = move || {
            file.sync_all()?;
            let summary = Source { keys, ..Source::at(&path) }.check()?;
            let found = &summary.header.cluster;
            if *found != cluster {
                return Err(io::Error::other(format!("it belongs to cluster {found}, not to {cluster}")));
            }

            // A hard link does not overwrite a file that was created meanwhile.
            let named = fs::hard_link(&path, &out);
            named.map_err(|error| {
                io::Error::other(format!("cannot be renamed to {}: {error}", out.display()))
            })?;

            // A failed backup loses its hold, so its file must not stay.
            let synced = fs::remove_file(&path).and_then(|()| fs::File::open(dir)?.sync_all());
            synced.inspect_err(|_| drop(fs::remove_file(&out)))?;
            Ok(summary.index())
        };
        env.blocking(finish).await.map_err(wrong)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(file = %self.path.display(), %error, "cannot remove an unfinished backup");
            }
            _ => {}
        }
    }
}

fn directory(path: &Path) -> PathBuf {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent.to_owned(),
        _ => PathBuf::from("."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn backups_to_one_name_at_a_time_are_written_apart() {
        let env = Env::real();
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("backup");
        let (Ok(first), Ok(second)) = (Draft::new(&env, &out), Draft::new(&env, &out)) else {
            panic!("no draft");
        };

        for (draft, data) in [(&first, "one"), (&second, "two"), (&first, "three"), (&second, "four")] {
            draft.add(&env, &bytes::Bytes::from_static(data.as_bytes())).await.map_err(drop).unwrap();
        }
        assert_eq!(fs::read(&first.path).unwrap(), b"onethree");
        assert_eq!(fs::read(&second.path).unwrap(), b"twofour");
        drop(first);
        assert_eq!(
            fs::read(&second.path).unwrap(),
            b"twofour",
            "of another one that was given up nothing is left"
        );
        drop(second);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
