//! Store benchmark on real files: commit throughput for 1 and 3 in-process members with 1 and 64 clients and 1 KiB values, and write
//! downtime when the leader of 3 is lost.
//!
//! Run `cargo run --release -p podium-bench --bin commit_rate -- [directory] [seconds]`. With COMMIT_RATE_PLAIN set, it prints only
//! numbers, with times in milliseconds.
//!
//! The members share one disk and the same CPUs, as etcd's do in the comparison. The network is a function call.

use std::collections::BTreeMap;
use std::future::pending;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use podium_store::disk::os::OsDisk;
use podium_store::{
    Config, Member, MemberId, MembershipAdmin as _, Message, Operation, Role, Store, StoreHandle,
    TokioRuntime, Transaction, TransactionId, Transport, TransportError,
};

type TokioStore = Store<TokioRuntime>;

#[derive(Debug, Default)]
struct LocalNetwork {
    members: Mutex<BTreeMap<MemberId, TokioStore>>,
    /// Traffic to and from this member is silently dropped.
    silent: Mutex<Option<MemberId>>,
}

impl LocalNetwork {
    async fn carry(&self, ends: [MemberId; 2]) {
        let silent = *self.silent.lock().unwrap();
        if silent.is_some_and(|silent| ends.contains(&silent)) {
            pending::<()>().await;
        }
    }

    fn silence(&self, member: MemberId) -> Instant {
        *self.silent.lock().unwrap() = Some(member);
        Instant::now()
    }
}

#[derive(Debug)]
struct LocalTransport {
    from: MemberId,
    wire: Arc<LocalNetwork>,
}

impl Transport for LocalTransport {
    fn call(
        &self,
        to: MemberId,
        message: Message,
    ) -> BoxFuture<'static, Result<Message, TransportError>> {
        let store = self.wire.members.lock().unwrap().get(&to).cloned();
        let (from, wire) = (self.from, self.wire.clone());
        async move {
            let unreachable = || TransportError::Unreachable { to, reason: "not started".into() };
            wire.carry([from, to]).await;
            let reply = store.ok_or_else(unreachable)?.serve(from, message).await;
            wire.carry([from, to]).await;
            Ok(reply)
        }
        .boxed()
    }
}

async fn start(count: u64, folder: &Path) -> (Arc<LocalNetwork>, Vec<TokioStore>) {
    let wire = Arc::new(LocalNetwork::default());
    let mut stores = Vec::new();
    for id in (1..=count).map(MemberId) {
        let disk =
            Arc::new(OsDisk::open(folder.join(id.to_string())).expect("a folder to write to"));
        let end = Arc::new(LocalTransport { from: id, wire: wire.clone() });
        let store = TokioStore::open(Config::new(id), disk, end).await.expect("a blank disk");
        wire.members.lock().unwrap().insert(id, store.clone());
        stores.push(store);
    }
    let members =
        (1..=count).map(|id| Member { id: MemberId(id), public_key: Vec::new() }).collect();
    stores[0].initialise(members).await.expect("a new cluster");
    leader(&stores).await;
    (wire, stores)
}

/// Waits until all members agree on a leader and returns it.
async fn leader(stores: &[TokioStore]) -> TokioStore {
    loop {
        let leads = |store: &&TokioStore| store.status().role == Role::Leader;
        if let Some(leader) = stores.iter().find(leads) {
            let id = leader.status().member;
            if stores.iter().all(|store| store.status().leader == Some(id)) {
                return leader.clone();
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn transaction(client: u64, value: Bytes) -> Transaction {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let key = format!("/registry/core/configmaps/bench/{client}-{}", number % 100).into();
    let operations = vec![Operation::Put { key, value }];
    Transaction { id: TransactionId(u128::from(number)), guards: Vec::new(), operations }
}

/// Returns commits per second and the median and p99 commit latency.
async fn measure(leader: &TokioStore, clients: u64, span: Duration) -> (f64, Duration, Duration) {
    let value = Bytes::from(vec![7; 1024]);
    let begun = Instant::now();
    let tasks = (0..clients).map(|client| {
        let (store, value) = (leader.clone(), value.clone());
        tokio::spawn(async move {
            let mut times = Vec::new();
            while begun.elapsed() < span {
                let transaction = transaction(client, value.clone());
                let sent = Instant::now();
                store.transact(transaction).await.expect("the leader stays");
                times.push(sent.elapsed());
            }
            times
        })
    });
    let mut times: Vec<Duration> = futures::future::join_all(tasks)
        .await
        .into_iter()
        .flat_map(|times| times.unwrap())
        .collect();
    times.sort();
    let rate = times.len() as f64 / begun.elapsed().as_secs_f64();
    (rate, times[times.len() / 2], times[times.len() * 99 / 100])
}

/// Measures write downtime when the leader is partitioned or transfers leadership. Every other member starts a write every 10 ms.
async fn gap(wire: &LocalNetwork, stores: &[TokioStore], silent: bool) -> Duration {
    let leader = leader(stores).await;
    let id = leader.status().member;
    let answers = Arc::new(Mutex::new(Vec::new()));
    let (begun, mut gone) = (Instant::now(), None);
    loop {
        for store in stores.iter().filter(|store| store.status().member != id) {
            let (store, answers, sent) = (store.clone(), answers.clone(), Instant::now());
            tokio::spawn(async move {
                if store.submit(transaction(0, Bytes::from(vec![7; 1024]))).await.is_ok() {
                    answers.lock().unwrap().push((Instant::now(), sent));
                }
            });
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
        let answered =
            |after: Instant| answers.lock().unwrap().iter().any(|(_, sent)| *sent > after);
        match gone {
            None if begun.elapsed() < Duration::from_millis(300) => {}
            None if silent => gone = Some(wire.silence(id)),
            None => {
                gone = Some(Instant::now());
                let heir = leader.roll().and_then(|roll| roll.successor()).expect("others follow");
                leader.transfer_leadership(heir).await.expect("the leader runs");
            }
            Some(gone) if answered(gone + Duration::from_millis(100)) => break,
            Some(_) => {}
        }
    }
    *wire.silent.lock().unwrap() = None;
    let mut answers = std::mem::take(&mut *answers.lock().unwrap());
    answers.sort_unstable();
    answers.windows(2).map(|pair| pair[1].0 - pair[0].0).max().unwrap_or_default()
}

fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with("VmRSS:"));
    line.and_then(|line| line.split_whitespace().nth(1)?.parse().ok()).unwrap_or(0)
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    let mut arguments = std::env::args().skip(1);
    let folder =
        arguments.next().map_or_else(std::env::temp_dir, Into::into).join("podium-commit-rate");
    let seconds = arguments.next().and_then(|text| text.parse().ok()).unwrap_or(5);
    println!("members clients  commits/s  median     p99        resident");
    for count in [1, 3] {
        // One directory per run, because the previous run's tasks may still create files.
        let folder = folder.join(count.to_string());
        // Remove leftovers of an interrupted run.
        let _ = std::fs::remove_dir_all(&folder);
        let (wire, stores) = start(count, &folder).await;
        let leader = leader(&stores).await;
        for clients in [1, 64] {
            let (rate, median, p99) = measure(&leader, clients, Duration::from_secs(seconds)).await;
            let resident = resident_kib() / 1024;
            if std::env::var_os("COMMIT_RATE_PLAIN").is_some() {
                let milliseconds = |time: Duration| time.as_secs_f64() * 1e3;
                let (median, p99) = (milliseconds(median), milliseconds(p99));
                println!("{count} {clients} {rate:.1} {median:.3} {p99:.3}");
                continue;
            }
            println!(
                "{count:7} {clients:7} {rate:10.0}  {median:>9.2?}  {p99:>9.2?}  {resident:5} MiB"
            );
        }
        for (what, silent) in [("silent", true), ("hands-over", false)] {
            if count > 1 {
                let gap = gap(&wire, &stores, silent).await;
                println!("{what} {:.1}", gap.as_secs_f64() * 1e3);
            }
        }
        for store in &stores {
            store.shutdown().await;
        }
    }
    let _ = std::fs::remove_dir_all(&folder);
}
