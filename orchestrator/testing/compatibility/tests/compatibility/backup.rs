//! Compatibility tests for backup files that `podium backup save` wrote in earlier releases.

use std::collections::BTreeMap;
use std::fs::{self, File};

use futures::TryStreamExt as _;
use podium_backup::archive::Archive;
use podium_backup::{Key, Reader};
use podium_compatibility::Fixture;
use podium_disks::FileSpec;
use podium_types::ObjectKey;
use serde_json::Value;

use crate::store::storage_key;
use crate::string;
use crate::volumes::Volumes;

#[tokio::test]
async fn backup_from_earlier_release_yields_its_objects_and_volume_data() {
    for fixture in Fixture::full() {
        let key = Key::parse(&fs::read(fixture.file("backup.key")).expect("read")).expect("a key");
        let file = File::open(fixture.file("cluster.backup")).expect("open");
        let archive = Archive::open(file).expect("the archive opens");
        let reader = Reader { key: &key, storage: &archive };
        let root = reader.root(None).await.expect("the root decodes");
        assert_eq!(fixture.report["backup"]["name"], root.name());
        reader.rehearse(&root).await.expect("the backup can be restored");

        let records = reader.state(&root).try_concat().await.expect("the records decode");
        let records: BTreeMap<_, _> = records.into_iter().collect();
        let objects =
            records.iter().filter_map(|(key, record)| Some((ObjectKey::parse(key)?, record)));
        assert_ne!(objects.clone().count(), 0);
        for (key, record) in objects {
            let saved: Value = serde_json::from_slice(record).expect("JSON");
            assert_eq!(podium_views::check(&key.resource, &saved), Ok(()), "{key}");
        }
        for (path, reported) in fixture.objects().filter(|it| it.0.contains("/default/")) {
            let record = records.get(&storage_key(path, reported)).expect(path);
            let saved: Value = serde_json::from_slice(record).expect(path);
            for field in ["/metadata/uid", "/spec", "/data", "/binaryData"] {
                assert_eq!(saved.pointer(field), reported.pointer(field), "{path}");
            }
        }

        let volumes = Volumes::open(&fixture);
        let groups = ["volumes", "snapshots"].iter().filter_map(|group| fixture.report.get(group));
        for reported in groups.flat_map(|group| [&group["local"], &group["replicated"]]) {
            let name = &format!("restored-{}", string(&reported["handle"]));
            let volume =
                root.volumes.iter().find(|it| reported["handle"] == it.handle).expect(name);
            let parts: Vec<_> =
                reader.parts(volume).try_collect().await.expect("the chunks decode");
            let order = FileSpec { name, bytes: volume.bytes, ..FileSpec::default() };
            volumes.disks.fill(&order, parts.into_iter().map(Ok)).expect("the volume is restored");
            assert_eq!(volumes.read_data(name), string(&reported["data"]));
        }
    }
}
