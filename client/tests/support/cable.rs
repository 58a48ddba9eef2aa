//! A TCP relay on loopback that can drop the traffic of one or both directions.

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Passes {
    All,
    Requests,
    Nothing,
}

pub struct Cable {
    pub address: String,
    passes: watch::Sender<Passes>,
}

impl Cable {
    pub async fn to(server: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let (passes, state) = watch::channel(Passes::All);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                if *state.borrow() == Passes::All {
                    tokio::spawn(relay(client, server.clone(), state.clone()));
                }
            }
        });
        Self { address, passes }
    }

    pub fn set(&self, passes: Passes) {
        self.passes.send_replace(passes);
    }
}

/// A connection that has lost traffic ends when the cable is repaired.
async fn relay(mut client: TcpStream, server: String, state: watch::Receiver<Passes>) -> std::io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();

    let mut changes = state.clone();
    let repaired = async {
        drop(changes.wait_for(|passes| *passes != Passes::All).await);
        drop(changes.wait_for(|passes| *passes == Passes::All).await);
    };
    tokio::select! {
        biased;
        () = repaired => Ok(()),
        ended = forward(from_client, to_server, || *state.borrow() != Passes::Nothing) => ended,
        ended = forward(from_server, to_client, || *state.borrow() == Passes::All) => ended,
    }
}

async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    passes: impl Fn() -> bool,
) -> std::io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        match from.read(&mut buffer).await? {
            0 => return Ok(()),
            length if passes() => to.write_all(&buffer[..length]).await?,
            _ => {}
        }
    }
}
