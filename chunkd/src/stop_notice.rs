//! The request for maintenance at a clean stop. It is a hello of its own, so it needs only the daemon's
//! credential, and also reaches a leader that is elected while the machine shuts down.

use crate::control_stream::ControlStream;
use dfs_proto::limits::MESSAGE_MAX;
use dfs_proto::v1::control_client::ControlClient;
use dfs_proto::v1::{NodeFrame, NodeHello, OrderFrame};
use dfs_transport::rpc::{self, Tuning};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::time::Duration;

/// Long enough for an election.
const PATIENCE: Duration = Duration::from_secs(6);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Asks all masters, until one welcomes the request or the time is up.
pub async fn send(control: &ControlStream, absence: Duration) {
    if absence.is_zero() {
        return;
    }

    let hello = &NodeHello { stopping_for_s: absence.as_secs(), ..control.hello() };
    let keep_asking = |address: String| async move {
        loop {
            if let Some(welcome) = ask(control, &address, hello.clone()).await {
                // A leader before 0.3.0 takes it for an ordinary hello.
                return welcome.stop_is_noted;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    };
    let mut attempts: FuturesUnordered<_> = control.master_addresses().into_iter().map(keep_asking).collect();

    if tokio::time::timeout(PATIENCE, attempts.next()).await == Ok(Some(true)) {
        tracing::info!(seconds = absence.as_secs(), "asked the leader for maintenance");
    } else {
        tracing::warn!("no leader accepted the request for maintenance, so repair is not deferred");
    }
}

async fn ask(control: &ControlStream, address: &str, hello: NodeHello) -> Option<OrderFrame> {
    let channel = rpc::connect_master(&control.env, address, Tuning::default()).await.ok()?;
    let mut client = ControlClient::new(channel).max_decoding_message_size(MESSAGE_MAX);

    let frame = NodeFrame { hello: Some(hello), ..NodeFrame::default() };
    let mut replies = client.attach(tokio_stream::once(frame)).await.ok()?.into_inner();
    replies.message().await.ok()?.filter(|frame| frame.welcome.is_some())
}
