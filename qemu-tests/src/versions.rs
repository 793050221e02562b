//! OS versions derived from the image under test, for upgrade tests.
//!
//! A running machine receives one through the API, which validates it ([`NextVersion`]). `Vm::put` writes one to a powered-off machine's
//! inactive slot without validation.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::ensure;
use http::Request;
use http::header::{CONTENT_LENGTH, EXPECT};
use podium_image::cpio::Tree;
use podium_image::derive::{self, Change};
use podium_init::os_image::OsVersion;
use podium_local_cluster::boot::OsImage;
use podium_local_cluster::links::machine_name;
use serde_json::{Value, json};

use crate::scenario::Rig;

/// API path of the Machine collection.
pub const MACHINES: &str = "/apis/podium.dev/v1/machines";
const UPGRADES: &str = "/apis/podium.dev/v1/clusterupgrades";

/// The base image from which versions are derived.
#[derive(Clone, Debug)]
pub struct BaseImage {
    pub version: OsVersion,
    uki: Vec<u8>,
    stub: Vec<u8>,
}

impl BaseImage {
    /// Reads the image.
    pub fn read(image: &OsImage) -> anyhow::Result<Self> {
        let uki = std::fs::read(image.uki())?;
        let stub = derive::stub(&uki)?;
        Ok(Self { version: image.version()?, uki, stub })
    }

    /// The version after this one.
    #[must_use]
    pub fn next(&self) -> OsVersion {
        self.later(1)
    }

    /// The version so many minor releases after this one.
    #[must_use]
    pub fn later(&self, steps: u16) -> OsVersion {
        OsVersion { minor: self.version.minor + steps, ..self.version }
    }

    /// Returns the image's root file system.
    pub fn root(&self) -> anyhow::Result<Tree> {
        derive::root(&self.uki)
    }

    /// Builds the next version with an additional change.
    pub fn derive(&self, change: Change) -> anyhow::Result<Vec<u8>> {
        self.derive_as(&Change { version: self.next(), ..change })
    }

    /// Builds the version that `change` specifies.
    pub fn derive_as(&self, change: &Change) -> anyhow::Result<Vec<u8>> {
        derive::derive(&self.uki, &self.stub, change)
    }
}

/// An upgrade target: the image under test with a higher version number.
#[derive(Clone, Debug)]
pub struct NextVersion {
    pub version: String,
    digest: String,
    image: Vec<u8>,
}

impl NextVersion {
    /// Builds the version that follows `image`.
    pub fn after(image: &OsImage) -> anyhow::Result<Self> {
        Self::changed(image, Change::default())
    }

    /// Builds the version that follows `image`, with an additional change.
    pub fn changed(image: &OsImage, change: Change) -> anyhow::Result<Self> {
        let original = BaseImage::read(image)?;
        Ok(Self::of(original.next(), original.derive(change)?))
    }

    /// Builds the second version after `image`.
    pub fn second_after(image: &OsImage) -> anyhow::Result<Self> {
        let original = BaseImage::read(image)?;
        let change = Change { version: original.later(2), ..Change::default() };
        Ok(Self::of(change.version, original.derive_as(&change)?))
    }

    fn of(version: OsVersion, image: Vec<u8>) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, &image);
        let digits: String = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        Self { version: version.to_string(), digest: format!("sha256:{digits}"), image }
    }

    /// Uploads the image to one machine, which validates it and shares it with the others.
    pub fn upload(&self, rig: &mut Rig, machine: u16) -> anyhow::Result<()> {
        let path = format!("{MACHINES}/{}/image?digest={}", machine_name(machine), self.digest);
        let head = Request::post(path)
            .header(CONTENT_LENGTH, self.image.len())
            .header(EXPECT, "100-continue")
            .body(())?;
        let mut upload = match rig.cluster.api()?.session()?.begin(head)?.wait_for_continue()? {
            Ok(upload) => upload,
            Err(response) => return response.json().map(drop),
        };
        upload.write(self.image.clone())?;
        upload.finish()?.json().map(drop)
    }

    /// Requests a cluster upgrade to this version.
    pub fn ask(&self, rig: &Rig) -> anyhow::Result<()> {
        let upgrade = json!({
            "apiVersion": "podium.dev/v1", "kind": "ClusterUpgrade", "metadata": {"name": "cluster"},
            "spec": {"version": self.version, "image": {"digest": self.digest}},
        });
        rig.apply(&upgrade.to_string()).map(drop)
    }
}

impl Rig {
    /// Waits until all machines run this version and have marked its boot as good.
    pub fn wait_blessed(&mut self, version: &str) -> anyhow::Result<()> {
        self.until(&format!("{version} to be blessed"), |rig| {
            let machines = rig.list(MACHINES)?;
            let count = machines.iter().filter(|it| blessed(it) == Some(version)).count();
            Ok((count == usize::from(rig.cluster.machine_count())).then_some(()))
        })
    }

    /// Waits up to `limit` for the upgrade to succeed or fail, and returns its status. Calls `at_step` once for each reported step.
    pub fn follow_upgrade(
        &mut self,
        limit: Duration,
        mut at_step: impl FnMut(&mut Self, &str) -> anyhow::Result<()>,
    ) -> anyhow::Result<Value> {
        let (started, mut steps) = (Instant::now(), BTreeSet::new());
        loop {
            // The API server may be shutting down.
            let upgrades = self.list(UPGRADES).unwrap_or_default();
            let status = upgrades.first().map(|it| it["status"].clone()).unwrap_or_default();
            let list = |name: &str| status[name].as_array().into_iter().flatten();
            if list("conditions").any(|it| it["type"] == "Progressing" && it["status"] == "False") {
                return Ok(status);
            }
            ensure!(started.elapsed() < limit, "not over after {limit:?}: {status}");
            let mut waits = list("waitsFor").filter_map(Value::as_str);
            match waits.find(|step| steps.insert((*step).to_owned())) {
                Some(step) => {
                    println!("{:.1}s: {step}", started.elapsed().as_secs_f64());
                    at_step(self, step)?;
                }
                None => std::thread::park_timeout(Duration::from_millis(500)),
            }
        }
    }
}

/// Returns a machine's running version if its boot is marked good.
#[must_use]
pub fn blessed(machine: &Value) -> Option<&str> {
    let slot = machine.pointer("/status/os/running")?;
    slot["version"].as_str().filter(|_| slot["blessed"] == true)
}
