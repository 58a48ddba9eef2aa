//! Renaming, and moving entries into another folder.

use super::check_new_path;
use super::selection::{Destination, Selection, check_parents, check_unused, progress};
use super::walk::Node;
use crate::console::messages::{Form, Json, Reply};
use crate::console::request::request;
use crate::console::user::User;
use crate::files::join;
use crate::http::Failure;
use crate::s3::Arrival;
use dfs_client::FileSystem;

request! {
    pub struct MoveRequest {
        /// A file or a folder.
        path: Vec<u8>,
        /// Its new path.
        to: Vec<u8>,
    }
}

pub async fn rename(user: User, Form(request): Form<MoveRequest>) -> Reply {
    check_new_path(&request.path)?;
    check_new_path(&request.to)?;
    user.fs.stat(&request.path).await?;
    check_unused(&user.fs, &request.to).await?;

    let fs = user.fs.clone();
    let arrivals = vec![Arrival::new(request.to.clone(), Some(request.path.clone()))];
    user.place(arrivals, async move { Ok(fs.rename_new(&request.path, &request.to).await?) }).await?;
    Ok(Json(()))
}

pub async fn move_entries(
    user: User,
    Form(selection): Form<Selection>,
    Form(destination): Form<Destination>,
) -> Reply {
    let fs = user.fs.clone();
    let entries = selection.nodes(&fs).await?;
    let dir = destination.open(&fs, &entries).await?;
    let new_paths: Vec<_> = entries.iter().map(|entry| join(&dir.path, entry.name())).collect();

    check_parents(&fs, &entries).await?;
    for path in &new_paths {
        check_unused(&fs, path).await?;
    }

    let mut arrivals = Vec::new();
    for (entry, path) in entries.iter().zip(&new_paths) {
        arrivals.push(Arrival::new(path.clone(), Some(entry.path.clone())));
    }
    user.place(arrivals, move_all(fs, entries, new_paths)).await
}

async fn move_all(fs: FileSystem, entries: Vec<Node>, new_paths: Vec<Vec<u8>>) -> Reply {
    for (mut moved, entry) in entries.iter().enumerate() {
        let Err(error) = fs.rename_new(&entry.path, &new_paths[moved]).await else { continue };

        // Only the masters know whether each quota has room.
        while moved > 0 && fs.rename_new(&new_paths[moved - 1], &entries[moved - 1].path).await.is_ok() {
            moved -= 1;
        }
        return Err(Failure::from(error).after(progress("moved", &entries, moved, 0)));
    }
    Ok(Json(()))
}
