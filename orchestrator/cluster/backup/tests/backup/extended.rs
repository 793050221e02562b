//! Backups against a real S3 server.

use super::minio::{ACCESS_KEY, Minio, SECRET};
use super::*;

#[tokio::test]
async fn minio_with_object_lock_stores_prunes_and_restores() {
    let (minio, key) = (Minio::start("IP:127.0.0.1"), Key::new([1; 32]));
    let at = BackupBucket {
        endpoint: format!("https://{}", minio.address),
        bucket: "backups".into(),
        prefix: "my shop+1".into(),
        region: "us-east-1".into(),
        ..BackupBucket::default()
    };
    let trust = TrustStore::only(std::fs::read(&minio.certificate).unwrap()).unwrap();
    let client = podium_tls::http_client(trust, &Proxy::default()).build().unwrap();
    let bucket = Bucket::new(client, &at, (ACCESS_KEY.into(), SECRET.into()), &key).unwrap();
    let (reader, mut cluster) = (Reader { key: &key, storage: &bucket }, Cluster::of(100));
    // The third backup needs a chunk again that was pruned after the second.
    for (revision, content) in [(1, 1), (2, 2), (3, 1)] {
        cluster.parts[0].1 = vec![content; 9];
        let mut writer = Writer::new(&key, &bucket);
        writer.reuse_chunks(&bucket).await.unwrap();
        let root = cluster.write(&mut writer, revision).await;
        writer.finish(&root).await.unwrap();
        for name in prunable(reader, &root.name(), 1).await.unwrap().concat() {
            bucket.delete(&name).await.unwrap();
        }
        assert_eq!(reader.names().await.unwrap(), [root.name()]);
        cluster.is_in(reader, None).await;
        let path = format!("/my%20shop%2B1/{}/backups/{}", key.fingerprint(), root.name());
        assert!(minio.request(&format!("{path}?retention="), &[]).contains("COMPLIANCE"));
    }
    assert_eq!(minio.root_versions(), [3, 2], "pruned backups stay as locked versions");
}
