//! Reboot announcement for OS upgrades.
//!
//! The leader reboots a voter only if the Machines show all other voters serving. The locally known request may since
//! have been withdrawn, and another machine asked to reboot. The machine therefore announces its reboot with a write
//! that is conditional on the resourceVersion holding the request. Either the leader sees it before its next decision,
//! or the machine stays up.

use podium_api::client::{ApiError, Client};
use podium_types::kind::resources;
use podium_types::{ObjectKey, OsOrder, OsPhase, Step, from_value, object};
use serde_json::json;

#[derive(Debug, thiserror::Error)]
pub(super) enum AnnounceError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("this machine has no Machine object")]
    NoMachine,
    #[error("the upgrade request has changed")]
    RequestChanged,
}

/// Announces in the API that the machine is rebooting for this upgrade request. On error, the machine must not reboot.
pub(super) async fn announce(
    client: &dyn Client,
    name: &str,
    order: &OsOrder,
) -> Result<(), AnnounceError> {
    let key = ObjectKey::new(resources::MACHINES, "", name);
    loop {
        let machine = client.get(&key).await?.ok_or(AnnounceError::NoMachine)?;
        if from_value::<OsOrder>(&machine["spec"]["os"]).ok().as_ref() != Some(order) {
            return Err(AnnounceError::RequestChanged);
        }
        let patch = json!({
            "metadata": {"resourceVersion": object::resource_version(&machine)},
            "status": {"os": {"phase": OsPhase::Booting, "generation": order.generation}},
        });
        let step = Step::Patch { key: key.clone(), subresource: Some("status"), patch };
        match client.call(step).await {
            // The Machine changed concurrently, possibly with a new request.
            Err(refusal) if refusal.is("Conflict") => {}
            result => return result.map(drop).map_err(AnnounceError::Api),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use futures::future::BoxFuture;
    use podium_api::Pipeline;
    use podium_api::client::{ApiError, LocalClient};
    use podium_api::host_traits::{SystemClock, SystemIds};
    use podium_api::pipeline::Config;
    use podium_store::EphemeralStore;
    use podium_types::OsImage;
    use serde_json::Value;

    use super::*;

    /// An API client for n1 that loses one race with another writer.
    struct RacingClient {
        api: LocalClient,
        other: Mutex<Option<Value>>,
    }

    fn key() -> ObjectKey {
        ObjectKey::new(resources::MACHINES, "", "n1")
    }

    impl Client for RacingClient {
        fn get<'a>(&'a self, key: &'a ObjectKey) -> BoxFuture<'a, Result<Option<Value>, ApiError>> {
            self.api.get(key)
        }

        fn token<'a>(
            &'a self,
            account: &'a ObjectKey,
            request: Value,
        ) -> BoxFuture<'a, Result<Value, ApiError>> {
            self.api.token(account, request)
        }

        fn call(&self, step: Step) -> BoxFuture<'_, Result<u64, ApiError>> {
            let other = self.other.lock().expect("nobody panics").take();
            Box::pin(async move {
                if let Some(patch) = other {
                    self.api.call(Step::Patch { key: key(), subresource: None, patch }).await?;
                }
                self.api.call(step).await
            })
        }
    }

    /// Announces a reboot while another writer applies this patch. Returns the result and the Machine's OS status.
    async fn announced(other: Value) -> (Result<(), String>, Value) {
        let pipeline = Pipeline::new(
            Arc::new(EphemeralStore::default()),
            Arc::new(SystemClock::default()),
            Arc::new(SystemIds),
            Config::default(),
        );
        let api = LocalClient::new(pipeline, "n1");
        let image = OsImage { digest: "sha256:0.2.0".to_owned(), ..OsImage::default() };
        let order = OsOrder {
            version: "0.2.0".to_owned(),
            image,
            boot: true,
            generation: 7,
            ..OsOrder::default()
        };
        let machine = json!({
            "apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": "n1"},
            "spec": {"os": order},
        });
        let create = Step::Create { resource: resources::MACHINES, object: machine };
        api.call(create).await.expect("made");
        let client = RacingClient { api, other: Mutex::new(Some(other)) };
        let result = announce(&client, "n1", &order).await.map_err(|error| error.to_string());
        let machine = client.get(&key()).await.expect("read").expect("it is there");
        (result, machine["status"]["os"].clone())
    }

    #[tokio::test]
    async fn reboot_announcement_retries_after_unrelated_write() {
        let (result, os) = announced(json!({"metadata": {"labels": {"rack": "a"}}})).await;
        assert_eq!(result, Ok(()));
        assert_eq!((&os["phase"], &os["generation"]), (&json!("Booting"), &json!(7)));
    }

    #[tokio::test]
    async fn machine_stays_up_if_upgrade_request_was_withdrawn() {
        let (result, os) = announced(json!({"spec": {"os": {"boot": false}}})).await;
        assert_eq!(result, Err("the upgrade request has changed".to_owned()));
        assert_eq!(os, Value::Null, "it has said nothing");
    }
}
