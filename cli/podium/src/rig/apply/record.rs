//! The record of the manifests that `podium up` has applied. A later start applies only those that have changed, so it
//! does not undo edits and deletions in the cluster.
//!
//! The record is a ConfigMap, so that snapshots and backups carry it.

use std::collections::BTreeMap;

use anyhow::Context as _;
use podium_init::config::document::Document;
use podium_local_cluster::layout::Layout;
use serde_json::{Value, json};

use super::{Manifest, describe, to_manifests};
use crate::cluster::plan::manifests;
use crate::connect::Api;

const COLLECTION: &str = "/api/v1/namespaces/kube-system/configmaps";
const NAME: &str = "podium-up";
/// Half of a BLAKE3 hash, so that a ConfigMap has room for about 10,000 objects.
const DIGEST_BYTES: usize = 16;

/// The digest of each object's manifests, by the object's description.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::rig) struct Record(BTreeMap<String, String>);

impl Record {
    /// An object that has several manifests gets one digest of them all.
    pub(super) fn of(manifests: &[Manifest]) -> Self {
        let mut hashers: BTreeMap<String, blake3::Hasher> = BTreeMap::new();
        for manifest in manifests {
            let mut body = manifest.body.clone();
            body.sort_all_objects();
            let hasher = hashers.entry(describe(&manifest.reference)).or_default();
            hasher.update(body.to_string().as_bytes());
        }
        let to_digest =
            |hasher: blake3::Hasher| hex::encode(&hasher.finalize().as_bytes()[..DIGEST_BYTES]);
        Self(hashers.into_iter().map(|(object, hasher)| (object, to_digest(hasher))).collect())
    }

    /// The manifests in the machine config, where releases before 0.5.0 put those of `--apply`. A start replaces that
    /// file.
    pub(in crate::rig) fn of_machine_config(layout: &Layout) -> anyhow::Result<Self> {
        let path = layout.machine_config();
        let read = || {
            if !path.try_exists()? {
                return Ok(Self::default());
            }
            let document = Document::from_yaml(&std::fs::read_to_string(&path)?)
                .map_err(|problem| anyhow::anyhow!("{problem}"))?;
            let Some(text) = document.cluster.manifests else { return Ok(Self::default()) };
            let bodies = manifests::parse(&mut text.as_bytes())?;
            anyhow::Ok(Self::of(&to_manifests(bodies)?))
        };
        read().with_context(|| path.display().to_string())
    }

    /// Returns `None` if the cluster has no record.
    pub(super) fn load(api: &Api) -> anyhow::Result<Option<Self>> {
        let config_map = api.find(&format!("{COLLECTION}/{NAME}"))?;
        let record = config_map.as_ref().map(Self::decode).transpose();
        record.with_context(|| format!("configmap/{NAME} in kube-system: data.applied"))
    }

    fn decode(config_map: &Value) -> anyhow::Result<Self> {
        let text = config_map["data"]["applied"].as_str().context("a string is required")?;
        Ok(Self(serde_json::from_str(text)?))
    }

    pub(super) fn save(&self, api: &Api) -> anyhow::Result<()> {
        let data = json!({"applied": serde_json::to_string(&self.0)?});
        let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME}, "data": data});
        let path = format!("{COLLECTION}/{NAME}?fieldManager=podium-up&force=true");
        let response = api.request(
            "PATCH",
            &path,
            "application/apply-patch+yaml",
            body.to_string().as_bytes(),
        );
        let saved = response.and_then(|response| crate::connect::api::text(&response));
        saved.map(drop).with_context(|| format!("cannot save configmap/{NAME} in kube-system"))
    }

    pub(in crate::rig) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether both records have the same manifests for this manifest's object.
    pub(super) fn agrees_on(&self, other: &Self, manifest: &Manifest) -> bool {
        let object = describe(&manifest.reference);
        self.0.get(&object).is_some_and(|digest| other.0.get(&object) == Some(digest))
    }

    pub(super) fn update(&mut self, newer: Self) {
        self.0.extend(newer.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHOP: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {name: shop}, data: {a: b}}";

    fn parse(text: &str) -> Vec<Manifest> {
        to_manifests(manifests::parse(&mut text.as_bytes()).unwrap()).unwrap()
    }

    #[test]
    fn only_a_change_of_content_counts() {
        let record = Record::of(&parse(SHOP));
        let is_unchanged = |text: &str| {
            let manifests = parse(text);
            record.agrees_on(&Record::of(&manifests), &manifests[0])
        };
        assert!(is_unchanged(
            "\u{feff}# Shop\r\nkind: ConfigMap\r\ndata:\r\n  a: b\r\napiVersion: v1\r\nmetadata: {name: shop}\r\n"
        ));
        assert!(!is_unchanged(&SHOP.replace("a: b", "a: c")));
        assert!(!is_unchanged(&SHOP.replace("name: shop", "name: shop, namespace: other")));
        assert!(!is_unchanged(&format!("{}\n---\n{SHOP}", SHOP.replace("a: b", "a: c"))));
    }

    #[test]
    fn record_of_release_0_5_0_is_understood() {
        let applied = r#"{"configmap/shop":"966bc0e9e014f9ec9719630cc93ffcfc"}"#;
        let stored = Record::decode(&json!({"data": {"applied": applied}})).unwrap();
        assert_eq!(stored, Record::of(&parse(SHOP)));
        assert!(Record::decode(&json!({"data": {"applied": "[]"}})).is_err());
        assert!(Record::decode(&json!({})).is_err());
    }

    #[test]
    fn manifests_in_the_machine_config_count_as_applied() {
        let directory = tempfile::tempdir().unwrap();
        let layout = Layout::new(directory.path(), "demo").unwrap();
        assert!(Record::of_machine_config(&layout).unwrap().is_empty());

        let credentials =
            podium_client::credentials::Credentials::create(&layout.cluster()).unwrap();
        let mut document = credentials.machine_config("demo", 1).unwrap();
        document.cluster.manifests = Some(SHOP.to_owned());
        std::fs::write(layout.machine_config(), document.to_yaml().unwrap()).unwrap();
        assert_eq!(Record::of_machine_config(&layout).unwrap(), Record::of(&parse(SHOP)));
    }
}
