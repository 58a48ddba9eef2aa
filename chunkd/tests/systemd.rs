//! Tests of the daemon's systemd notifications.

use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

#[test]
fn systemd_hears_that_it_is_starting_before_it_is_ready() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let file = |name: &str| dir.path().join(name);
    std::fs::write(file("key"), "the secret of the test cluster").expect("written");

    let config = format!(
        "listen = \"127.0.0.1:0\"\nmasters = [\"127.0.0.1:1\"]\ndata = [{:?}]\ncluster_key_file = {:?}\n",
        file("data"),
        file("key")
    );
    std::fs::write(file("chunkd.toml"), config).expect("written");

    let systemd = UnixDatagram::bind(file("notify")).expect("bound");
    systemd.set_read_timeout(Some(Duration::from_secs(20))).expect("set");
    let mut daemon = Command::new(env!("CARGO_BIN_EXE_dfs-chunkd"))
        .arg("--config")
        .arg(file("chunkd.toml"))
        .env("NOTIFY_SOCKET", file("notify"))
        .spawn()
        .expect("started");

    let mut notifications = Vec::new();
    let mut bytes = [0; 4096];
    while let Ok(length) = systemd.recv(&mut bytes) {
        notifications.push(String::from_utf8_lossy(&bytes[..length]).into_owned());
        if notifications.last().is_some_and(|last| last.contains("READY=1")) {
            break;
        }
    }

    daemon.kill().expect("killed");
    daemon.wait().expect("ended");
    assert!(
        notifications.len() >= 2 && notifications[0].contains("EXTEND_TIMEOUT_USEC="),
        "{notifications:?}"
    );
    assert!(notifications.last().is_some_and(|last| last.contains("READY=1")), "{notifications:?}");
}
