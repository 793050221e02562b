//! Tests of the bytes that a worker receives when it connects and reconnects.

use std::sync::atomic::AtomicUsize;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_bootstrap::Fingerprint;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

const MACHINES: usize = 4000;

/// Relays sessions to a voter and counts the bytes that it sends.
struct CountingDialer {
    voter: Arc<MuxDialer>,
    bytes: Arc<AtomicUsize>,
    can_resume: bool,
}

impl Dial for CountingDialer {
    fn dial(&self) -> BoxFuture<'_, OpenResult> {
        Box::pin(async {
            let (mut from_voter, mut to_voter) = tokio::io::split(self.voter.dial().await?);
            let (session, relay) = tokio::io::duplex(4096);
            let (mut from_node, mut to_node) = tokio::io::split(relay);
            let (bytes, can_resume) = (self.bytes.clone(), self.can_resume);
            tokio::spawn(async move {
                let request: WorkerRequest =
                    frame::receive(&mut from_node, FRAME_BYTES, LIMIT).await.unwrap();
                if request == WorkerRequest::Resume && !can_resume {
                    return;
                }
                frame::send(&mut to_voter, &request, LIMIT).await.unwrap();
                tokio::spawn(async move { tokio::io::copy(&mut from_node, &mut to_voter).await });
                let mut buffer = [0; 4096];
                while let Ok(length @ 1..) = from_voter.read(&mut buffer).await
                    && to_node.write_all(&buffer[..length]).await.is_ok()
                {
                    bytes.fetch_add(length, Ordering::Relaxed);
                }
            });
            Ok(Box::new(session) as Box<dyn Session>)
        })
    }
}

fn put_machine(voter: &Voter, number: usize, seed: usize) {
    let key = STANDARD.encode(Fingerprint::from_public_key(&seed.to_le_bytes()).0);
    voter.put(
        resources::MACHINES,
        &format!("m{number:05}"),
        json!({"spec": {"publicKey": key, "padding": "x".repeat(300)}}),
    );
}

/// Connects until the cache has changed, and returns the received bytes.
async fn sync(voter: &Voter, cache: &WatchCache, can_resume: bool) -> usize {
    let bytes = Arc::<AtomicUsize>::default();
    let dialer = CountingDialer { voter: MuxDialer::to(voter), bytes: bytes.clone(), can_resume };
    let mut watch = cache.watch("", cache.local().revision()).unwrap();
    tokio::select! {
        () = follow(Arc::new(dialer), cache.clone(), drop) => {}
        event = timeout(LIMIT, watch.next()) => drop(event.unwrap()),
    }
    bytes.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn reconnecting_node_receives_only_the_changed_pages() {
    let voter = Voter::new();
    (0..MACHINES).for_each(|number| put_machine(&voter, number, number));
    voter.put_pod("moved", "n1", "secret");
    let [resumed, on_old_voter, fresh] =
        [(); 3].map(|()| WatchCache::new(MemberId(1), HistoryLimits::default()));
    let first_bytes = sync(&voter, &resumed, true).await;
    assert!(first_bytes < 64 * MACHINES, "{first_bytes}");
    sync(&voter, &on_old_voter, false).await;

    put_machine(&voter, 100, MACHINES);
    voter.put_pod("moved", "n2", "secret");
    let operations =
        vec![Operation::Delete { key: key(resources::MACHINES, "m02000").storage_key().into() }];
    voter
        .store
        .transact(Transaction { id: TransactionId(u128::MAX), guards: Vec::new(), operations })
        .await
        .unwrap();

    let resumed_bytes = sync(&voter, &resumed, true).await;
    assert!(resumed_bytes < first_bytes / 8, "{resumed_bytes} of {first_bytes}");
    sync(&voter, &on_old_voter, false).await;
    sync(&voter, &fresh, true).await;
    assert_eq!(fresh.local().len(), MACHINES);
    for cache in [resumed, on_old_voter] {
        assert!(cache.local().range("").eq(fresh.local().range("")));
    }
}
