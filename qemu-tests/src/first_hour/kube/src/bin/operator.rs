//! An operator made with `kube`: grants the wish of each ConfigMap in the namespace that it is told. It never looks again by itself, so
//! what its watch does not tell it stays undone.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

async fn grant(map: Arc<ConfigMap>, maps: Arc<Api<ConfigMap>>) -> kube::Result<Action> {
    let wish = map.data.as_ref().and_then(|data| data.get("wish"));
    if wish != map.annotations().get("granted") {
        let metadata = json!({"name": map.name_any(), "annotations": {"granted": wish}});
        let own = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
        maps.patch(&map.name_any(), &PatchParams::apply("granter"), &Patch::Apply(own)).await?;
    }
    Ok(Action::await_change())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let namespace = std::env::args().nth(1).context("the namespace")?;
    let maps = Api::<ConfigMap>::namespaced(Client::try_default().await?, &namespace);
    Controller::new(maps.clone(), watcher::Config::default())
        .shutdown_on_signal()
        .run(grant, |_, _, _| Action::requeue(Duration::from_secs(1)), Arc::new(maps))
        .for_each(|done| async move {
            if let Err(error) = done {
                println!("{error:?}");
            }
        })
        .await;
    Ok(())
}
