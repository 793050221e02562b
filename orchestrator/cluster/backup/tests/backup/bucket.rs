//! The S3 client, against MinIO behind a proxy that injects faults, and against a mock with other servers' listings.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use podium_backup::Bucket;
use podium_backup::bucket::{CredentialSource, Credentials, Link, read_credentials};
use podium_tls::TrustStore;
use podium_types::kinds::podium::backup_plan::BackupBucket;

use super::minio::{ACCESS_KEY, Minio, SECRET};
use super::proxy::{Fault, Proxy};
use super::*;

fn connect(
    endpoint: String,
    trust: TrustStore,
    prefix: &str,
    credentials: CredentialSource,
) -> Repository {
    let at = BackupBucket {
        endpoint,
        bucket: "backups".into(),
        prefix: prefix.into(),
        region: "us-east-1".into(),
        ..BackupBucket::default()
    };
    let client = podium_tls::http_client(trust, &podium_tls::Proxy::default()).build().unwrap();
    open_repository(Arc::new(
        Bucket::new(client, &at, credentials, &Key::new([1; 32]), Link::new(32 << 20)).unwrap(),
    ))
}

fn connect_through(proxy: &Proxy, prefix: &str) -> Repository {
    connect(
        format!("http://{}", proxy.address),
        TrustStore::default(),
        prefix,
        Box::new(|| Credentials::new(ACCESS_KEY, SECRET)),
    )
}

#[tokio::test]
async fn paginated_listings_and_a_server_without_ranges_work_and_errors_omit_the_signature() {
    let server = s3::Server::start().unwrap();
    let open = |secret: &'static str| {
        connect(
            format!("http://{}", server.address),
            TrustStore::default(),
            "/shop/",
            Box::new(move || Credentials::new(s3::ACCESS_KEY, secret)),
        )
    };
    let repository = open(s3::SECRET);
    Cluster::of(500).back_up_loosely(&repository, 1).await.unwrap();
    assert!(server.with(|objects| objects.len()) > 15);
    Cluster::of(3).back_up(&repository, 2).await.unwrap();
    prune(&repository, 1).await.unwrap();
    assert!(server.with(|objects| {
        objects.keys().all(|name| name.starts_with("shop/") && !name.contains("/chunks/"))
    }));
    Cluster::of(3).assert_is_in(repository.reader(), None).await;
    let error = open("another").reader().names().await.expect_err("refused");
    assert_eq!(error.to_string(), "the bucket returned 403 SignatureDoesNotMatch for backups/");
}

#[tokio::test]
async fn faults_in_front_of_minio_are_ridden_out() {
    let minio = Minio::start_plain();
    let proxy = Proxy::start(minio.address);
    every_kind_of_request_is_retried(&proxy).await;
    uploads_overlap_and_an_outage_wastes_only_those_in_flight(&proxy).await;
    full_bucket_is_pruned(&proxy).await;
    session_token_is_sent_and_replaced(&minio, &proxy).await;
}

async fn every_kind_of_request_is_retried(proxy: &Proxy) {
    let repository = connect_through(proxy, "retries");
    Cluster::of(3).back_up(&repository, 1).await.unwrap();
    for (fault, revision) in [
        Fault::Reject(503, "SlowDown"),
        Fault::Reject(400, "RequestTimeout"),
        Fault::Disconnect(20),
        Fault::Reject(404, ""),
        Fault::Reject(200, ""),
    ]
    .into_iter()
    .zip(2..)
    {
        let fired = Arc::new(Mutex::new(BTreeSet::new()));
        let seen = fired.clone();
        proxy.set_rule(move |request| {
            let kind = ["list-type", "/packs/", "/pages/", "/roots/"]
                .into_iter()
                .find(|kind| request.target.contains(kind))?;
            seen.lock().unwrap().insert((request.method.to_owned(), kind)).then_some(fault)
        });
        let cluster = Cluster { parts: vec![(0, noise(revision, 5000))], ..Cluster::of(3) };
        cluster.back_up(&repository, revision).await.unwrap();
        assert_eq!(prune(&repository, 1).await.unwrap().deleted, 1);
        cluster.assert_is_in(repository.reader(), None).await;
        assert_eq!(proxy.counters().faults, 9, "{fired:?}");
    }
    let root = repository.reader().root(None).await.unwrap();
    let requests = AtomicU64::new(0);
    proxy.set_rule(move |request| {
        (request.target.contains("/packs/") && requests.fetch_add(1, Ordering::Relaxed) < 4)
            .then_some(Fault::Disconnect(2000))
    });
    repository.reader().rehearse(&root).await.expect("a truncated response is not damage");
    assert!(proxy.counters().faults == 4 && proxy.counters().downloaded_bytes > 5000);
    proxy.set_rule(|request| {
        request.target.contains("/packs/").then_some(Fault::Reject(404, "NoSuchBucket"))
    });
    assert!(!repository.reader().verify(&root, 0).await.unwrap_err().is_damage());
}

async fn uploads_overlap_and_an_outage_wastes_only_those_in_flight(proxy: &Proxy) {
    let (arrivals, arrived, puts) = (Mutex::new(0), Condvar::new(), AtomicU64::new(0));
    proxy.set_rule(move |request| {
        let mut packs = arrivals.lock().unwrap();
        if request.body_bytes > MIB {
            *packs += 1;
            arrived.notify_all();
            packs = arrived
                .wait_timeout_while(packs, Duration::from_secs(50), |packs| *packs < 2)
                .unwrap()
                .0;
            if *packs < 2 {
                return Some(Fault::Reject(403, "OnlyOneUploadIsInFlight"));
            }
        }
        (*packs >= 2 && puts.fetch_add(1, Ordering::Relaxed) < 10)
            .then_some(Fault::Reject(503, "SlowDown"))
    });
    let repository = connect_through(proxy, "outage");
    let cluster = Cluster::with_chunks(160);
    cluster.back_up(&repository, 1).await.unwrap();
    assert!(
        proxy.counters().faults == 10 && proxy.counters().uploaded_bytes < 15 * MIB,
        "{:?}",
        proxy.counters()
    );
    cluster.assert_is_in(repository.reader(), None).await;
}

async fn full_bucket_is_pruned(proxy: &Proxy) {
    let repository = connect_through(proxy, "outage");
    Cluster::of(3).back_up(&repository, 2).await.unwrap();
    proxy.set_rule(|request| {
        (request.method == "PUT").then_some(Fault::Reject(507, "XMinioStorageFull"))
    });
    assert!(Cluster::of(4).back_up(&repository, 3).await.unwrap_err().is_full());
    assert!(
        prune_with(&repository, 1, |pruner| pruner.is_full = true).await.unwrap().freed_bytes
            > 10 * MIB
    );
    Cluster::of(3).assert_is_in(repository.reader(), None).await;
}

async fn session_token_is_sent_and_replaced(minio: &Minio, proxy: &Proxy) {
    let [first, second] = [(); 2].map(|()| {
        let mut curl = std::process::Command::new("curl");
        curl.args("-sS --noproxy * --aws-sigv4 aws:amz:us-east-1:sts -d Action=AssumeRole&Version=2011-06-15 --user".split(' '));
        let response = curl.args([format!("{ACCESS_KEY}:{SECRET}"), format!("http://{}/", minio.address)]).output().unwrap();
        let text = String::from_utf8(response.stdout).unwrap();
        let tags = BTreeMap::from([("AWS_ACCESS_KEY_ID", "<AccessKeyId>"), ("AWS_SECRET_ACCESS_KEY", "<SecretAccessKey>"), ("AWS_SESSION_TOKEN", "<SessionToken>")]);
        read_credentials(|name| Some(format!("{}\r\n", text.split_once(tags[name])?.1.split_once('<')?.0))).expect(&text)
    });
    let current = Arc::new(Mutex::new(first.clone()));
    let renewed = current.clone();
    proxy.set_rule(move |request| {
        (request.method == "PUT" && request.target.contains(first.key())).then(|| {
            *renewed.lock().unwrap() = second.clone();
            Fault::Reject(400, "ExpiredToken")
        })
    });
    let repository = connect(
        format!("http://{}", proxy.address),
        TrustStore::default(),
        "token",
        Box::new(move || current.lock().unwrap().clone()),
    );
    Cluster::of(3).back_up(&repository, 1).await.unwrap();
    assert!(proxy.counters().faults > 0);
}

#[tokio::test]
async fn minio_with_object_lock_stores_prunes_and_restores() {
    let minio = Minio::start("IP:127.0.0.1");
    let trust = TrustStore::only(std::fs::read(&minio.certificate).unwrap()).unwrap();
    let repository = connect(
        format!("https://{}", minio.address),
        trust,
        "my shop+1",
        Box::new(|| Credentials::new(ACCESS_KEY, SECRET)),
    );
    // The third backup needs chunks again that were pruned after the second.
    for (revision, chunks) in [(1, 4), (2, 1), (3, 4)] {
        let cluster = Cluster::with_chunks(chunks);
        let name = cluster.back_up(&repository, revision).await.unwrap();
        let freed_chunks = prune(&repository, 1).await.unwrap().freed_bytes / CHUNK_BYTES as u64;
        assert_eq!(freed_chunks, 4 - chunks);
        cluster.assert_is_in(repository.reader(), None).await;
        let path = format!("/my%20shop%2B1/{}/backups/{name}", repository.key.fingerprint());
        assert!(minio.request(&format!("{path}?retention="), &[]).contains("COMPLIANCE"));
    }
    assert_eq!(minio.root_versions(), [3, 2], "pruned backups stay as locked versions");
}
