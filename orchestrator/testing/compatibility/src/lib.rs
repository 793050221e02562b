//! Test fixtures written by earlier releases. README.md describes them, and how to capture more.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use podium_store::disk::os::OsDisk;
use podium_store::{Config, Encryption, MemberId, NoTransport, Store, TokioRuntime};
use serde_json::Value;
use tempfile::TempDir;

/// Fixtures with a plaintext store.
const PLAINTEXT: &[&str] = &["c244e5a/basic", "fd8940a/upgraded"];
/// Fixtures with an encrypted store, volumes, a loaded image and a backup, oldest first.
const FULL: &[&str] = &["fd8940a/full", "4b8b4e37/full", "904f1129/full", "536b37a4/full"];

/// A writable copy of `/var/lib/podium` of the machine `n1`. All methods panic on failure.
pub struct Fixture {
    pub name: &'static str,
    /// The responses of the earlier release's API and CLI just before the machine shut down.
    pub report: Value,
    state: TempDir,
}

impl Fixture {
    pub fn all() -> impl Iterator<Item = Self> {
        PLAINTEXT.iter().chain(FULL).copied().map(Self::unpack)
    }

    pub fn full() -> impl Iterator<Item = Self> {
        FULL.iter().copied().map(Self::unpack)
    }

    /// The fixtures of 0.3.0 and later, which also have VolumeSnapshots, a trash entry and a MachineConfigPatch.
    pub fn since_0_3() -> impl Iterator<Item = Self> {
        FULL[2..].iter().copied().map(Self::unpack)
    }

    pub fn is_full(&self) -> bool {
        FULL.contains(&self.name)
    }

    /// The path of a fixture file that lies next to the archive of the machine's STATE (data) partition.
    pub fn file(&self, name: &str) -> PathBuf {
        directory(self.name).join(name)
    }

    /// A path in the copy of `/var/lib/podium`.
    pub fn path(&self, relative: &str) -> PathBuf {
        self.state.path().join(relative)
    }

    /// The objects that the earlier release's API listed, with their URL paths.
    pub fn objects(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.report["objects"].as_object().expect("the report has objects").iter()
    }

    /// The pods on `n1`.
    pub fn pods(&self) -> impl Iterator<Item = &Value> {
        let pods = self.objects().filter(|(path, _)| path.contains("/pods/"));
        pods.map(|(_, pod)| pod).filter(|pod| pod["spec"]["nodeName"] == "n1")
    }

    /// Opens the store, of which `n1` is the only voter.
    pub async fn store(&self) -> Store<TokioRuntime> {
        let member = fs::read_to_string(self.path("identity/member")).expect("read the member ID");
        let member = MemberId(u64::from_str_radix(member.trim(), 16).expect("a hexadecimal ID"));
        let encryption = Encryption { random: Encryption::system_random, begins_seconds: None };
        let config = Config { encryption: Some(encryption), ..Config::new(member) };
        let disk = OsDisk::open(self.path("raft")).expect("open the store's directory");
        Store::open(config, Arc::new(disk), Arc::new(NoTransport)).await.expect("the store opens")
    }

    fn unpack(name: &'static str) -> Self {
        println!("fixture {name}: if this fails, fix the reader; users have such data on disk");
        let state = tempfile::tempdir().expect("a temporary directory");
        let mut tar = Command::new("tar");
        tar.args(["--xattrs", "--xattrs-include=*", "--numeric-owner", "--touch", "-xf"]);
        tar.arg(directory(name).join("state.tar.zst")).arg("-C").arg(state.path());
        assert!(tar.status().expect("run tar").success(), "cannot unpack {name}; this needs root");
        let report = File::open(directory(name).join("report.json.zst")).and_then(zstd::decode_all);
        let report = serde_json::from_slice(&report.expect("read the report")).expect("JSON");
        Self { name, report, state }
    }
}

/// Asserts that an object equals the one that the earlier release reported. If the object was written again before the shutdown, only its
/// identity must match.
pub fn assert_same_object(found: &Value, reported: &Value) {
    let version = |it: &Value| it["metadata"]["resourceVersion"].as_str()?.parse::<u64>().ok();
    assert_eq!(found["metadata"]["uid"], reported["metadata"]["uid"], "{found} is not {reported}");
    if version(found) <= version(reported) {
        let [mut found, reported] = [found, reported].map(with_owned_leaves);
        remove_added_zero_values(&mut found, &reported);
        for (field, value) in reported.as_object().expect("an object") {
            assert_eq!(&found[field], value, "{field} of {}", reported["metadata"]["name"]);
        }
    }
}

/// Removes the zero values that responses have had since 0.3.0. Everything that `reported` has stays.
fn remove_added_zero_values(found: &mut Value, reported: &Value) {
    match found {
        Value::Array(items) => items
            .iter_mut()
            .enumerate()
            .for_each(|(index, item)| remove_added_zero_values(item, &reported[index])),
        Value::Object(fields) => fields.retain(|name, value| {
            remove_added_zero_values(value, &reported[name]);
            reported.get(name).is_some()
                || !["null", "{}", "0", "false", r#""""#, r#""0""#].contains(&&*value.to_string())
        }),
        _ => {}
    }
}

/// Removes what 0.1.0 computed differently from Kubernetes when it served `managedFields`: the `.` markers, and the fields inside a
/// ControllerRevision's `data`, which is atomic.
fn with_owned_leaves(object: &Value) -> Value {
    fn strip(value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(strip),
            Value::Object(fields) => {
                fields.remove(".");
                if fields.contains_key("f:revision") {
                    fields.remove("f:data");
                }
                fields.values_mut().for_each(strip);
            }
            _ => {}
        }
    }
    let mut object = object.clone();
    if let Some(entries) = object.pointer_mut("/metadata/managedFields") {
        strip(entries);
    }
    object
}

fn directory(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(name)
}
