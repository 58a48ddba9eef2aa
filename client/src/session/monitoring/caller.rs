//! The user for whom a task works. The client sends many requests as root, such as those that fill its
//! caches, and `dfs top` charges them to this user.

tokio::task_local! {
    static USER: Option<u32>;
}

/// Runs the work of a system call. `uid`: its caller; None if the kernel has made it.
pub fn on_behalf_of<F: Future>(uid: Option<u32>, work: F) -> impl Future<Output = F::Output> {
    USER.scope(uid, work)
}

pub(in crate::session) fn current() -> Option<u32> {
    USER.try_with(|uid| *uid).ok().flatten()
}
