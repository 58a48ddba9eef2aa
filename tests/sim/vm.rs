//! A virtual machine, which can be paused.
//!
//! turmoil runs every host in every step, so its hosts can only be cut off: their timers still fire. A
//! virtual machine has a runtime of its own, which is not run during a pause. A turmoil host of the same
//! name relays its connections.

use crate::disk::SimDisk;
use crate::env::{Clocks, SimNet, env};
use crate::mishaps::Outcome;
use crate::workload::Violation;
use async_trait::async_trait;
use dfs_env::{Env, Listener, Net, Stream};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, RngSeed, Runtime, UnhandledPanic};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::{JoinHandle, LocalSet};
use tokio::time::{Instant, sleep};

const SOCKET_BUFFER: usize = 1 << 20;

thread_local! {
    /// When the running machine's step began: by the world's clock, and by that of its runtime.
    static STEP_BEGAN: Cell<Option<(Duration, Instant)>> = const { Cell::new(None) };
}

/// The world's time. None: the caller is not on a virtual machine.
pub fn world_time() -> Option<Duration> {
    STEP_BEGAN.get().map(|(world, own)| world + own.elapsed())
}

/// What the boot and wall clocks do during a pause. The monotonic clock, which drives timers, always stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pause {
    /// As on a laptop that sleeps.
    ClockRuns,
    ClockStops,
}

pub struct Vm {
    pub host: String,
    pub env: Env,
    pub clocks: Arc<Clocks>,
    pub pause: Option<Pause>,
    process: Option<Process>,
}

struct Process {
    main: JoinHandle<Outcome<()>>,
    tasks: LocalSet,
    runtime: Runtime,
}

impl Vm {
    pub fn new(sim: &mut turmoil::Sim<'_>, host: String, seed: u64) -> Self {
        let (sender, jobs) = mpsc::unbounded_channel();
        let jobs = Arc::new(Mutex::new(jobs));
        sim.host(host.as_str(), move || {
            let jobs = Arc::clone(&jobs);
            async move {
                while let Some(job) = jobs.lock().await.recv().await {
                    tokio::spawn(job);
                }
                Ok(())
            }
        });

        let clocks = Clocks::new(seed);
        let env = Env { net: Arc::new(RelayedNet(sender)), ..env(&SimDisk::default(), &clocks, seed) };
        Self { host, env, clocks, pause: None, process: None }
    }

    pub fn start(&mut self, main: impl Future<Output = Outcome<()>> + 'static) {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .unhandled_panic(UnhandledPanic::ShutdownRuntime)
            .rng_seed(RngSeed::from_bytes(&self.env.random().to_le_bytes()))
            .build()
            .expect("a runtime without I/O needs no resources");
        let tasks = LocalSet::new();
        self.process = Some(Process { main: tasks.spawn_local(main), tasks, runtime });
    }

    /// Adds a task to the machine's process.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        if let Some(process) = &self.process {
            process.tasks.spawn_local(task);
        }
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Runs the machine from `now` for one tick, unless it is paused. Its process must not end.
    pub fn step(&mut self, now: Duration, tick: Duration) -> Result<(), Violation> {
        if self.pause == Some(Pause::ClockStops) {
            self.clocks.stop_for(tick);
        }
        let Some(process) = self.process.as_mut().filter(|_| self.pause.is_none()) else { return Ok(()) };

        let _span = tracing::info_span!("node", name = self.host).entered();
        process.runtime.block_on(async {
            STEP_BEGAN.set(Some((now, Instant::now())));
            process.tasks.run_until(sleep(tick)).await;
        });
        STEP_BEGAN.set(None);

        match (&mut process.main).now_or_never() {
            None => Ok(()),
            Some(Ok(Err(error))) => Err(format!("{} after {now:?}: {error}", self.host)),
            Some(end) => Err(format!("{} ended after {now:?}: {end:?}", self.host)),
        }
    }
}

/// Sends each use of the network to the turmoil host.
struct RelayedNet(mpsc::UnboundedSender<BoxFuture<'static, ()>>);

impl RelayedNet {
    async fn on_host<T: Send + 'static>(
        &self,
        call: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, result) = oneshot::channel();
        drop(self.0.send(call.map(|result| drop(sender.send(result))).boxed()));
        result.await.map_err(io::Error::other)?
    }
}

/// Returns the virtual machine's end of one of the host's connections.
fn relay(mut outside: Box<dyn Stream>) -> Box<dyn Stream> {
    let (guest, mut host) = tokio::io::duplex(SOCKET_BUFFER);
    tokio::spawn(async move { tokio::io::copy_bidirectional(&mut outside, &mut host).await });
    Box::new(guest)
}

#[async_trait]
impl Net for RelayedNet {
    async fn dial(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let address = address.to_owned();
        self.on_host(async move { SimNet.dial(&address).await.map(relay) }).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let address = address.to_owned();
        let (sender, accepted) = mpsc::unbounded_channel();
        let listen = async move {
            let listener = SimNet.listen(&address).await?;
            let bound = listener.address();
            tokio::spawn(async move {
                loop {
                    tokio::select! {
                        () = sender.closed() => return,
                        Ok((stream, peer)) = listener.accept() => drop(sender.send((relay(stream), peer))),
                    }
                }
            });
            bound
        };
        Ok(Box::new(RelayedListener { address: self.on_host(listen).await?, accepted: Mutex::new(accepted) }))
    }
}

/// A connection and the address of its peer.
type Accepted = (Box<dyn Stream>, String);

struct RelayedListener {
    address: String,
    accepted: Mutex<mpsc::UnboundedReceiver<Accepted>>,
}

#[async_trait]
impl Listener for RelayedListener {
    async fn accept(&self) -> io::Result<Accepted> {
        self.accepted.lock().await.recv().await.ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    fn address(&self) -> io::Result<String> {
        Ok(self.address.clone())
    }
}

#[test]
fn a_pause_stops_timers_and_can_stop_the_boot_clock() {
    let seconds = Duration::from_secs;
    for (pause, boot_time) in [(Pause::ClockRuns, 13), (Pause::ClockStops, 3)] {
        let mut sim = crate::world::network(1);
        let mut vm = Vm::new(&mut sim, "guest".to_owned(), 1);
        let clock = Arc::clone(&vm.env.clock);
        let (sender, mut woken) = oneshot::channel();
        vm.start(async move {
            let began = clock.boot();
            sleep(seconds(3)).await;
            sender.send((world_time(), clock.boot().saturating_sub(began))).expect("the test waits");
            std::future::pending().await
        });

        for now in 0..20 {
            vm.pause = (1..11).contains(&now).then_some(pause);
            vm.step(seconds(now), seconds(1)).expect("it runs");
        }
        assert_eq!(woken.try_recv(), Ok((Some(seconds(13)), seconds(boot_time))));
    }
}
