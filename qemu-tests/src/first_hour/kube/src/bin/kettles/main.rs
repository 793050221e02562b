//! An operator with all that the large ones have: a kind of two versions, webhooks that convert, complete and refuse its objects, a
//! certificate that it renews by itself, a finalizer, and a leader. Its argument is the version in which it has kettles stored.
//!
//! A kettle's status says what it was filled with, and one that goes leaves a ConfigMap behind.

mod certificate;
mod lease;
mod manifests;
mod webhooks;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::finalizer::{self, Event, finalizer};
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

/// Of its Service, its Lease, its Secret and its webhooks; and what it calls itself.
const NAME: &str = "kettles";
const NAMESPACE: &str = "kettles";

fn as_itself() -> PatchParams {
    PatchParams::apply(NAME).force()
}

/// Where kettles are, and what they leave behind. It reads them as `v1`, however they are stored.
struct Kitchen {
    kettles: Api<DynamicObject>,
    farewells: Api<ConfigMap>,
}

async fn tend(
    kettle: Arc<DynamicObject>,
    kitchen: Arc<Kitchen>,
) -> Result<Action, finalizer::Error<kube::Error>> {
    let (name, litres) = (kettle.name_any(), kettle.data["spec"]["litres"].clone());
    finalizer(&kitchen.kettles, "example.org/farewell", kettle, async |event| {
        match event {
            Event::Apply(kettle) if kettle.data["status"]["boiled"] == litres => {}
            Event::Apply(_) => {
                let status = Patch::Merge(json!({"status": {"boiled": litres}}));
                kitchen.kettles.patch_status(&name, &PatchParams::default(), &status).await?;
            }
            Event::Cleanup(_) => {
                let metadata = json!({"name": name, "labels": {"farewell": ""}});
                let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
                kitchen.farewells.patch(&name, &as_itself(), &Patch::Apply(map)).await?;
            }
        }
        Ok(Action::await_change())
    })
    .await
}

async fn look_after(client: Client) {
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("example.org", "v1", "Kettle"));
    let kettles = Api::namespaced_with(client.clone(), "default", &kind);
    let kitchen =
        Kitchen { kettles: kettles.clone(), farewells: Api::namespaced(client, "default") };
    Controller::new_with(kettles, watcher::Config::default(), kind)
        .run(tend, |_, _, _| Action::requeue(Duration::from_secs(1)), Arc::new(kitchen))
        .for_each(|done| async move {
            if let Err(error) = done {
                println!("{error}");
            }
        })
        .await;
}

/// Ends when somebody else may lead.
async fn lead(client: Client, stored: &str) -> anyhow::Result<()> {
    let mut lease = lease::Held::acquire(client.clone()).await?;
    println!("this one leads");
    tokio::select! {
        () = lease.keep() => {}
        () = certificate::renew(client.clone(), stored) => {}
        () = look_after(client) => {}
    }
    anyhow::bail!("this one does not lead any more")
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let stored = std::env::args().nth(1).context("the version that is stored")?;
    let client = Client::try_default().await?;
    let mut told_to_end = signal(SignalKind::terminate())?;
    tokio::select! {
        ended = webhooks::serve(certificate::follow(client.clone())) => ended,
        ended = lead(client, &stored) => ended,
        _ = told_to_end.recv() => Ok(()),
    }
}
