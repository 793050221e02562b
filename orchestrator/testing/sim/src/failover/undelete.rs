//! Deletes a namespace and restores it with the code of `podium undelete`. All machines lose power during both.

#[path = "../../../../cluster/restore/tests/restore/requests.rs"]
mod requests;

use std::cell::Cell;
use std::time::Duration;

use futures::future::{Either, join, select};
use podium_api::User;
use podium_restore::trash::Query;
use podium_restore::{Destination, Input, Options, RestoreError, restore};
use podium_types::kind::resources;
use podium_types::{ObjectKey, object, trash};
use serde_json::{Value, json};

use super::{PATIENCE, deployment, serving};
use crate::agent::disks;
use crate::api_client::{ApiClient, Request, pipeline};
use crate::cluster::{Cluster, FIRST_CLIENT};
use crate::consistency::Violation;
use crate::executor::{self, Incarnation};
use crate::runtime::{Sleep, spawn_in};
use crate::users::Users;

const NAMESPACE: &str = "shop";
/// The number of undeletes that are cut short.
const INTERRUPTIONS: u32 = 3;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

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
        let client = Client { cluster, writes_left: Cell::new(writes_left) };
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
    cut_power(cluster, longest_delay).await;
}

async fn cut_power(cluster: &Cluster, longest_delay: Duration) {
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
    let query = Query { ids: vec![id.to_owned()], ..Query::default() };
    match restore(client, Input::Trash(&query), &Options::default()).await {
        Ok(outcome) if outcome.is_success() => Ok(()),
        Ok(outcome) => Err(RestoreError::Blocked(format!("{outcome:?}"))),
        // The response to the purge was lost. The caller checks the objects.
        Err(RestoreError::NotFound { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

struct Client<'a> {
    cluster: &'a Cluster,
    /// The number of writes before the one during which the power fails.
    writes_left: Cell<Option<u64>>,
}

impl Client<'_> {
    async fn ask_leader(
        &self,
        request: podium_restore::Request<'_>,
    ) -> Result<Value, RestoreError> {
        let cluster = self.cluster;
        let leader =
            cluster.leader().and_then(|node| Some(pipeline(cluster, node, cluster.store(node)?)));
        let leader = leader.ok_or_else(|| RestoreError::Interrupted("no leader".to_owned()))?;
        match select(
            Box::pin(requests::send(&leader, request)),
            Box::pin(Sleep::after(REQUEST_TIMEOUT)),
        )
        .await
        {
            Either::Left((result, _)) => result,
            Either::Right(_) => Err(RestoreError::Interrupted("no response".to_owned())),
        }
    }
}

impl Destination for Client<'_> {
    async fn send(&self, request: podium_restore::Request<'_>) -> Result<Value, RestoreError> {
        let is_write = matches!(
            request,
            podium_restore::Request::Create { .. } | podium_restore::Request::Patch(..)
        );
        let writes_left = self.writes_left.get();
        self.writes_left.set(writes_left.and_then(|count| count.checked_sub(is_write.into())));
        if !is_write || writes_left != Some(0) {
            return self.ask_leader(request).await;
        }
        drop(
            join(self.ask_leader(request), cut_power(self.cluster, Duration::from_millis(20)))
                .await,
        );
        Err(RestoreError::Interrupted("power loss".to_owned()))
    }

    fn is_current(&self) -> bool {
        true
    }

    async fn sleep(&self) {
        Sleep::after(Duration::from_secs(1)).await;
    }

    fn generate_id(&self) -> String {
        format!("{:032x}", executor::with(|core| core.below(u64::MAX)))
    }
}
