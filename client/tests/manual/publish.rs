use dfs_client::{ErrorCode, FileSystem, FsResult};

/// Replaces `/reports/latest`. After a crash it has the old or the new text.
async fn publish(fs: &FileSystem, text: &str) -> FsResult<()> {
    match fs.mkdir("/reports", 0o755).await {
        Err(error) if error.code != ErrorCode::ErrorExists => return Err(error),
        _ => {}
    }

    fs.write("/reports/draft", text).await?;
    fs.rename("/reports/draft", "/reports/latest").await?;
    fs.sync().await
}

#[tokio::main]
async fn main() -> FsResult<()> {
    let fs = FileSystem::connect_default().await?;
    let published = publish(&fs, "all is well").await;
    published.and(fs.shutdown().await)
}
