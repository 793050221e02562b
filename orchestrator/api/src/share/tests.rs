use futures::FutureExt as _;
use podium_store::{
    EphemeralStore, HistoryLimits, MemberId, Mirror, Operation, StoreHandle, Transaction,
    TransactionId, Watch,
};
use podium_types::GroupResource;
use serde_json::json;

use super::*;

/// A store, the share of node `n1`, and what the node makes of it.
struct Cluster {
    store: EphemeralStore,
    watch: Watch,
    share: Share,
    mirror: Mirror,
    transactions: u128,
}

impl Cluster {
    fn new() -> Self {
        let store = EphemeralStore::default();
        let watch = store.watch("", Revision::ZERO).expect("a watch");
        let mirror = Mirror::new(MemberId(1), HistoryLimits::default());
        Self { store, watch, share: Share::new("n1"), mirror, transactions: 0 }
    }

    fn transact(&mut self, operations: Vec<Operation>) {
        self.transactions += 1;
        let id = TransactionId(self.transactions);
        let transaction = Transaction { id, guards: Vec::new(), operations };
        self.store.transact(transaction).now_or_never().expect("at once").expect("committed");
    }

    fn put(&mut self, resource: GroupResource, name: &str, object: &Value) {
        let value = object.to_string().into_bytes().into();
        self.transact(vec![Operation::Put { key: key(resource, name), value }]);
    }

    fn delete(&mut self, resource: GroupResource, name: &str) {
        self.transact(vec![Operation::Delete { key: key(resource, name) }]);
    }

    /// Sends the node everything that has happened, with the view of now.
    fn send(&mut self) {
        let view = self.store.local();
        while let Some(Ok(event)) = self.watch.next().now_or_never() {
            let changes = self.share.changes(&event, &view);
            assert!(self.mirror.apply(event.revision, changes), "{event:?}");
        }
    }

    /// The names that the node holds of a kind.
    fn held(&self, resource: &GroupResource) -> Vec<String> {
        let view = self.mirror.local();
        let prefix = ObjectKey::prefix(resource, None);
        let names = view.range(&prefix).filter_map(|record| ObjectKey::parse(&record.key));
        names.map(|key| key.name).collect()
    }

    /// What the node holds is what a new share would be sent.
    fn check(&self) {
        let fresh = Share::new("n1").start(&self.store.local());
        let expected: BTreeMap<_, _> =
            fresh.iter().map(|record| (record.key.clone(), record.mod_revision)).collect();
        let view = self.mirror.local();
        let held: BTreeMap<_, _> =
            view.range("").map(|record| (record.key.clone(), record.mod_revision)).collect();
        assert_eq!(held, expected);
    }
}

fn key(resource: GroupResource, name: &str) -> Arc<str> {
    let namespaced = ![resources::NODES, resources::PERSISTENT_VOLUMES].contains(&resource);
    ObjectKey::new(resource, if namespaced { "default" } else { "" }, name).storage_key().into()
}

fn pod(node: &str, secret: &str) -> Value {
    json!({"metadata": {"namespace": "default"},
        "spec": {"nodeName": node, "volumes": [{"name": "v", "secret": {"secretName": secret}}]}})
}

#[test]
fn a_node_follows_its_own_pods_and_what_they_refer_to() {
    let mut cluster = Cluster::new();
    cluster.put(resources::SECRETS, "mine", &json!({}));
    cluster.put(resources::SECRETS, "other", &json!({}));
    cluster.put(resources::SERVICES, "web", &json!({}));
    cluster.put(resources::PODS, "a", &pod("n1", "mine"));
    cluster.put(resources::PODS, "b", &pod("n2", "other"));
    cluster.send();
    assert_eq!(cluster.held(&resources::PODS), ["a"]);
    assert_eq!(cluster.held(&resources::SECRETS), ["mine"]);
    assert_eq!(cluster.held(&resources::SERVICES), ["web"]);
    cluster.check();
}

#[test]
fn what_the_last_pod_referred_to_goes_with_it() {
    let mut cluster = Cluster::new();
    cluster.put(resources::SECRETS, "shared", &json!({}));
    cluster.put(resources::PODS, "a", &pod("n1", "shared"));
    cluster.put(resources::PODS, "b", &pod("n1", "shared"));
    cluster.delete(resources::PODS, "a");
    cluster.send();
    assert_eq!(cluster.held(&resources::SECRETS), ["shared"]);
    cluster.delete(resources::PODS, "b");
    cluster.send();
    assert!(cluster.held(&resources::SECRETS).is_empty());
    // And is not sent when it changes.
    cluster.put(resources::SECRETS, "shared", &json!({"data": {}}));
    cluster.send();
    assert!(cluster.held(&resources::SECRETS).is_empty());
    cluster.check();
}

#[test]
fn a_reference_that_appears_later_is_followed() {
    let mut cluster = Cluster::new();
    cluster.put(resources::PODS, "a", &pod("n1", "late"));
    cluster.send();
    assert!(cluster.held(&resources::SECRETS).is_empty());
    cluster.put(resources::SECRETS, "late", &json!({}));
    cluster.send();
    assert_eq!(cluster.held(&resources::SECRETS), ["late"]);
    cluster.delete(resources::SECRETS, "late");
    cluster.send();
    cluster.check();
}

#[test]
fn a_view_ahead_of_its_events_takes_nothing_back() {
    let mut cluster = Cluster::new();
    cluster.put(resources::SECRETS, "s", &json!({}));
    cluster.put(resources::PODS, "a", &pod("n1", "s"));
    cluster.put(resources::SECRETS, "s", &json!({"data": {"k": "dg=="}}));
    cluster.delete(resources::SECRETS, "s");
    cluster.put(resources::SECRETS, "s", &json!({"data": {"k": "dw=="}}));
    let secrets = ObjectKey::prefix(&resources::SECRETS, None);
    let mut watch = cluster.mirror.watch(&secrets, Revision::ZERO).expect("a watch");
    cluster.send();
    let event = watch.next().now_or_never().expect("an event").expect("an event");
    assert_eq!(event.record.as_ref().expect("a record").mod_revision, Revision(5));
    assert!(watch.next().now_or_never().is_none(), "nothing older comes after it");
    cluster.check();
}

#[test]
fn random_histories_leave_the_node_with_exactly_its_share() {
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    let mut draw = move |below: u64| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        random % below
    };
    let mut cluster = Cluster::new();
    for _ in 0..2_000 {
        let name = format!("x{}", draw(4));
        match draw(7) {
            0 | 1 => {
                let object = pod(&format!("n{}", draw(2)), &format!("x{}", draw(4)));
                cluster.put(resources::PODS, &name, &object);
            }
            2 => cluster.delete(resources::PODS, &name),
            3 => cluster.put(resources::SECRETS, &name, &json!({})),
            4 => cluster.delete(resources::SECRETS, &name),
            5 => cluster.put(resources::NODES, &name, &json!({})),
            _ => {
                cluster.send();
                cluster.check();
            }
        }
    }
}

#[test]
fn a_claim_brings_its_volume_while_both_name_each_other() {
    let mut cluster = Cluster::new();
    let (claims, volumes) = (resources::PERSISTENT_VOLUME_CLAIMS, resources::PERSISTENT_VOLUMES);
    let volume = |uid: &str| {
        let secret = |name| json!({"namespace": "default", "name": name});
        json!({"metadata": {"name": "disk"}, "spec": {
            "claimRef": {"namespace": "default", "name": "data", "uid": uid},
            "csi": {"nodeStageSecretRef": secret("stage"), "controllerExpandSecretRef": secret("grow")}}})
    };
    let held = |cluster: &mut Cluster| {
        cluster.send();
        cluster.check();
        [&claims, &volumes, &resources::SECRETS].map(|it| cluster.held(it)).concat()
    };
    let claiming = json!({"metadata": {"namespace": "default"},
        "spec": {"nodeName": "n1", "volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]}});
    cluster.put(resources::SECRETS, "stage", &json!({}));
    cluster.put(resources::SECRETS, "grow", &json!({}));
    cluster.put(resources::PODS, "a", &claiming);
    cluster.put(volumes.clone(), "disk", &volume("of another"));
    let claim = json!({"metadata": {"uid": "1"}, "spec": {"volumeName": "disk"}});
    cluster.put(claims.clone(), "data", &claim);
    assert_eq!(held(&mut cluster), ["data"]);
    cluster.put(volumes.clone(), "disk", &volume("1"));
    assert_eq!(held(&mut cluster), ["data", "disk", "stage"]);
    cluster.put(resources::PODS, "b", &pod("n1", "stage"));
    cluster.delete(resources::PODS, "b");
    assert_eq!(held(&mut cluster), ["data", "disk", "stage"]);
    cluster.delete(resources::PODS, "a");
    assert!(held(&mut cluster).is_empty());
}

#[test]
fn a_node_has_its_own_allotments_and_no_others() {
    let mut cluster = Cluster::new();
    let on = |node: &str| json!({"spec": {"nodeName": node}});
    for (name, node) in [("own", "n1"), ("other", "n2"), ("moved", "n1"), ("moved", "n2")] {
        cluster.put(resources::ALLOTMENTS, name, &on(node));
    }
    cluster.send();
    assert_eq!(cluster.held(&resources::ALLOTMENTS), ["own"]);
    cluster.check();
}

#[test]
fn a_node_has_the_certificates_that_it_serves_and_no_other_secret() {
    let mut cluster = Cluster::new();
    let ingress = |class: &str, secrets: &[&str]| {
        let tls: Value = secrets.iter().map(|name| json!({"secretName": name})).collect();
        json!({"metadata": {"namespace": "default"}, "spec": {"ingressClassName": class, "tls": tls}})
    };
    let class =
        json!({"metadata": {"name": "podium"}, "spec": {"controller": "podium.dev/gateway"}});
    cluster.put(resources::INGRESSES, "ours", &ingress("podium", &["served", "password"]));
    cluster.put(resources::INGRESSES, "theirs", &ingress("nginx", &["theirs"]));
    cluster.put(resources::INGRESS_CLASSES, "podium", &class);
    cluster.send();
    cluster.put(resources::SECRETS, "password", &json!({"type": "Opaque"}));
    for name in ["served", "theirs", "unused"] {
        cluster.put(resources::SECRETS, name, &json!({"type": "kubernetes.io/tls"}));
    }
    cluster.send();
    assert_eq!(cluster.held(&resources::SECRETS), ["served"]);
    cluster.put(resources::SECRETS, "served", &json!({"type": "kubernetes.io/tls", "data": {}}));
    cluster.send();
    cluster.check();
    cluster.put(resources::INGRESSES, "ours", &ingress("podium", &["unused"]));
    cluster.send();
    assert_eq!(cluster.held(&resources::SECRETS), ["unused"]);
    cluster.delete(resources::INGRESS_CLASSES, "podium");
    cluster.send();
    assert!(cluster.held(&resources::SECRETS).is_empty());
    cluster.check();
}
