//! Certificates renew themselves as they age, and an identity's expiry ends its access.

use super::*;

const POLL: Duration = Duration::from_millis(100);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_renews_its_credential_file_at_half_its_lifetime() {
    let env = Env::real();
    let secure = Secure::start_aged(1_800_000).await;
    let path = secure.cluster.dir.path().join("credential");
    let renewed = async {
        while Credential::load(&env, &path).expect("valid").subject.is_due(env.clock.system_ms()) {
            sleep(POLL).await;
        }
    };
    timeout(BOUND, renewed).await.expect("the file has a new certificate");
    secure.files.write("/after", "the daemon still serves").await.expect("written");
    secure.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiry_ends_a_live_session_and_its_token() {
    const LIFETIME_MS: u64 = 8_000;

    let secure = Secure::start().await;
    let ino = secure.set("/ready", 0o644, 0).await;
    let env = secure.identity("guest", IdentityRow::default(), LIFETIME_MS).await;
    let mut session = secure.attach(&env, hello()).await;
    let mut reads = Reads::open(&secure, &env).await;
    let access = open(&mut session, ino).await.layout.expect("a layout").chunks.remove(0);
    assert_eq!(reads.read(access.chunk, 0, 1, &access.token).await.failure, None);

    let cut_off = async {
        while session.send(op!(query StatFs {})).await.is_ok()
            || reads.read(access.chunk, 0, 1, &access.token).await.failure.is_none()
        {
            sleep(POLL).await;
        }
    };

    timeout(Duration::from_millis(LIFETIME_MS + 5_000), cut_off)
        .await
        .expect("both end within 5 s of the expiry");
    secure.stop().await;
}
