//! Deletes a namespace and restores it with the code of `podium undelete`. All machines lose power during both.

use std::cell::Cell;
use std::time::Duration;

use podium_api::User;
use podium_backup::partial::{self, Destination, Objects, Options, Reference, RestoreError, State};
use podium_types::kind::resources;
use podium_types::{ObjectKey, kinds, object, trash};
use serde_json::{Value, json};

use super::{PATIENCE, deployment, serving};
use crate::agent::disks;
use crate::api_client::{ApiClient, Outcome, Request, pipeline};
use crate::cluster::{Cluster, FIRST_CLIENT};
use crate::consistency::Violation;
use crate::executor::{self, Incarnation};
use crate::runtime::{Sleep, spawn_in};
use crate::users::Users;

const NAMESPACE: &str = "shop";
/// The number of undeletes that are cut short.
const INTERRUPTIONS: u32 = 3;

pub(super) async fn check(cluster: &Cluster) -> Result<Duration, Violation> {
    let api = ApiClient::new(cluster.clone(), FIRST_CLIENT + 2, User::admin());
    let namespace = ObjectKey::of_namespace(NAMESPACE);
    Users::new(cluster.clone()).offer_storage().await;
    deploy(cluster, &api).await;
    cluster.wait_until("the pod is ready", PATIENCE, |cluster| serving(cluster) == 1).await?;
    let (before, id) = (summarize(cluster), read_uid(cluster, &namespace));
    let began = executor::with(|core| core.now());

    let deletion = Request::Delete {
        key: namespace.clone(),
        uid: Some(id.clone()),
        grace_seconds: None,
        propagation: None,
    };
    // The contents are deleted some seconds after the request. Half of the cuts are aimed at that stage.
    if executor::with(|core| core.below(2)) == 0 {
        api.insist(deletion.clone()).await;
        cluster.wait_until("the pod is deleted", PATIENCE, |cluster| serving(cluster) == 0).await?;
    }
    let longest_delay = Duration::from_millis(10 << executor::with(|core| core.below(10)));
    cut_power_during(cluster, &api, deletion.clone(), longest_delay).await;
    api.insist(deletion).await;

    let mut interruptions = 0;
    loop {
        Sleep::after(Duration::from_secs(1)).await;
        let writes_left =
            (interruptions < INTERRUPTIONS).then(|| executor::with(|core| core.below(8)));
        let client = Client { cluster, api: &api, writes_left: Cell::new(writes_left) };
        let Err(error) = undelete(&client, &id).await else { break };
        interruptions += u32::from(client.writes_left.get() != writes_left);
        if executor::with(|core| core.now()).saturating_sub(began) > 5 * PATIENCE {
            return Err(Violation::Stuck(format!("the undelete does not finish: {error}")));
        }
    }
    let is_running = |cluster: &Cluster| {
        let hosts = cluster.hosts();
        serving(cluster) == 1 && disks::unrest(&cluster.rules(), &hosts).is_none()
    };
    cluster.wait_until("the restored pod runs on its volume", PATIENCE, is_running).await?;
    let after = summarize(cluster);
    if after != before {
        return Err(Violation::Rule(format!("{before} was restored as {after}")));
    }
    Ok(executor::with(|core| core.now()).saturating_sub(began))
}

async fn deploy(cluster: &Cluster, api: &ApiClient) {
    let patch = json!({"metadata": {"annotations": {trash::RETENTION: trash::DEFAULT_RETENTION}}});
    api.insist(Request::Patch { key: ObjectKey::of_namespace("kube-system"), part: None, patch })
        .await;
    let metadata = json!({"name": "web", "namespace": NAMESPACE});
    let mut web = deployment(1);
    web["metadata"] = metadata.clone();
    web["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": "web"}}]);
    let claim = json!({"storageClassName": disks::LOCAL, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    for (resource, object) in [
        (resources::NAMESPACES, json!({"metadata": {"name": NAMESPACE}})),
        (resources::DEPLOYMENTS, web),
        (resources::PERSISTENT_VOLUME_CLAIMS, json!({"metadata": metadata, "spec": claim})),
    ] {
        api.insist(Request::Create { resource, object }).await;
    }
    let owner = read_uid(cluster, &ObjectKey::new(resources::DEPLOYMENTS, NAMESPACE, "web"));
    let mut secret = json!({"metadata": metadata, "stringData": {"password": "swordfish"}});
    secret["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": owner}]);
    api.insist(Request::Create { resource: resources::SECRETS, object: secret }).await;
}

fn read_uid(cluster: &Cluster, key: &ObjectKey) -> String {
    cluster.rules().objects().get(key).map(object::uid).unwrap_or_default().to_owned()
}

/// Returns what must be the same after the undelete.
fn summarize(cluster: &Cluster) -> Value {
    let rules = cluster.rules();
    let [secret, web, claim] =
        [resources::SECRETS, resources::DEPLOYMENTS, resources::PERSISTENT_VOLUME_CLAIMS].map(
            |resource| {
                rules
                    .objects()
                    .get(&ObjectKey::new(resource, NAMESPACE, "web"))
                    .cloned()
                    .unwrap_or_default()
            },
        );
    let storage = rules.of("allotments").map(|(_, allotment)| {
        json!([object::uid(allotment), allotment["metadata"]["labels"][trash::VOLUME_LABEL]])
    });
    json!({
        "secret": secret["data"], "deployment": web["spec"], "claim": claim["spec"], "storage": storage.collect::<Value>(),
        "isOwned": secret["metadata"]["ownerReferences"][0]["uid"] == object::uid(&web),
    })
}

async fn cut_power_during(
    cluster: &Cluster,
    api: &ApiClient,
    request: Request,
    longest_delay: Duration,
) {
    let api = api.clone();
    drop(spawn_in(Incarnation::HARNESS, async move { drop(api.call(request).await) }));
    Sleep::after(executor::with(|core| core.between(Duration::ZERO, longest_delay))).await;
    for node in cluster.numbers() {
        cluster.crash(node);
    }
    Sleep::after(Duration::from_secs(1)).await;
    for node in cluster.numbers() {
        cluster.boot(node);
    }
}

async fn undelete(client: &Client<'_>, id: &str) -> Result<(), RestoreError> {
    let cluster = client.cluster;
    let leader =
        cluster.leader().and_then(|node| Some(pipeline(cluster, node, cluster.store(node)?)));
    let leader = leader.ok_or_else(|| RestoreError::Interrupted("no leader".to_owned()))?;
    let entry =
        leader.read_trash(id).await.map_err(|status| RestoreError::Interrupted(status.message))?;
    let saved = entry["objects"]
        .as_object()
        .ok_or_else(|| RestoreError::Blocked(entry["waitsFor"].to_string()))?;
    let saved: Objects = saved
        .iter()
        .filter_map(|(key, object)| Some((ObjectKey::parse(key)?, object.clone())))
        .collect();
    let options = Options { named: vec![ObjectKey::of_namespace(NAMESPACE)], ..Options::default() };
    let mut items =
        partial::plan(client, &partial::select(&saved, &options.named), &options).await?;
    partial::execute(client, &mut items).await?;
    if let Some(item) = items.iter().find(|item| item.state != State::Restored) {
        return Err(RestoreError::Blocked(format!("{}: {:?}", item.key, item.state)));
    }
    // A failed purge only leaves the entry to expire.
    drop(leader.purge_trash(Some(id)).await);
    Ok(())
}

struct Client<'a> {
    cluster: &'a Cluster,
    api: &'a ApiClient,
    /// The number of writes before the one during which the power fails.
    writes_left: Cell<Option<u64>>,
}

impl Client<'_> {
    async fn send(&self, request: Request) -> Result<Value, RestoreError> {
        match self.api.call(request).await {
            Outcome::Done { object } => Ok(object),
            Outcome::Refused { status } => {
                Err(RestoreError::Rejected { code: status.code, message: status.message })
            }
            Outcome::Unknown => Err(RestoreError::Interrupted("no response".to_owned())),
        }
    }

    async fn write(&self, request: Request) -> Result<Value, RestoreError> {
        let writes_left = self.writes_left.get();
        self.writes_left.set(writes_left.and_then(|count| count.checked_sub(1)));
        if writes_left != Some(0) {
            return self.send(request).await;
        }
        cut_power_during(self.cluster, self.api, request, Duration::from_millis(20)).await;
        Err(RestoreError::Interrupted("power loss".to_owned()))
    }
}

impl Destination for Client<'_> {
    async fn get(&self, object: Reference<'_>) -> Result<Option<Value>, RestoreError> {
        match self.send(Request::Get { key: find_key(object)? }).await {
            Err(RestoreError::Rejected { code: 404, .. }) => Ok(None),
            result => result.map(Some),
        }
    }

    async fn create(&self, object: &Value) -> Result<Value, RestoreError> {
        self.write(Request::Create {
            resource: find_key(Reference::to(object))?.resource,
            object: object.clone(),
        })
        .await
    }

    async fn patch(&self, object: Reference<'_>, patch: &Value) -> Result<(), RestoreError> {
        self.write(Request::Patch { key: find_key(object)?, part: None, patch: patch.clone() })
            .await
            .map(drop)
    }
}

fn find_key(object: Reference<'_>) -> Result<ObjectKey, RestoreError> {
    let resource = kinds::served().iter().find(|resource| resource.kind.name == object.kind);
    let resource = resource
        .ok_or_else(|| RestoreError::Interrupted(format!("unknown kind {}", object.kind)))?;
    let namespace = if resource.namespaced() { object.namespace } else { "" };
    Ok(ObjectKey::new(resource.stored_as().clone(), namespace, object.name))
}
