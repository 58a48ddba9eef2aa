//! The user database of the gateway's machine. A reply names only the ids that it has anyway.

/// The database may have to ask a server.
pub async fn look_up<T: Send + 'static>(lookup: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(lookup).await.expect("a lookup does not panic")
}
