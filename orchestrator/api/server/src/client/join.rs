//! How a machine gets into the API: its name, which no other machine has, and its part of the pod addresses.
//!
//! The name is the Machine object's, with the identity key in it: whoever made it first has the name. The part is given by the
//! API when the Node is made, and given back when the Node is deleted. A machine that has enrolled before need not ask
//! anybody, so its pods' network is there before a quorum is.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_store::View;
use podium_types::kind::resources;
use podium_types::{ObjectKey, Step, VoterEligibility, object};
use serde_json::{Value, json};

use super::{ApiError, SharedClient};
use crate::status::Status;

/// What a machine enrols with.
#[derive(Clone, Debug)]
pub struct JoinRequest {
    /// The machine's name.
    pub name: String,
    /// Its public identity key (SubjectPublicKeyInfo, DER).
    pub key: Vec<u8>,
    /// Whether it votes.
    pub voter: bool,
    /// Whether the cluster may let it vote: it was there first, or has proven more than that it belongs to the cluster. Counts when the
    /// machine is new; afterwards it is an administrator's word.
    pub may_vote: bool,
    /// Whether a cloud's controller-manager completes its Node.
    pub in_cloud: bool,
}

/// Why a machine is not enrolled yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnrolmentError {
    /// Two machines are called alike.
    #[error("the name {name} belongs to another machine of this cluster; give one of them another")]
    Taken {
        /// What they are called.
        name: String,
    },
    /// An administrator has said that it was stolen or taken over.
    #[error("the machine {name} was expelled from this cluster")]
    Expelled {
        /// What it is called.
        name: String,
    },
    /// The API has given none.
    #[error("the Node {0} has no pod addresses")]
    NoAddresses(String),
    /// The API's.
    #[error(transparent)]
    Refused(#[from] ApiError),
}

impl JoinRequest {
    /// What a new Node begins with. One in a cloud gets no pods until the cloud has said which of its machines it is.
    #[must_use]
    pub fn node_spec(name: &str, in_cloud: bool) -> Value {
        let key = "node.cloudprovider.kubernetes.io/uninitialized";
        match in_cloud {
            true => json!({"taints": [{"key": key, "value": "true", "effect": "NoSchedule"}]}),
            false => json!({"providerID": format!("podium://{name}")}),
        }
    }

    /// The machine's pod addresses, if its own replica says that it has them.
    #[must_use]
    pub fn settled(&self, view: &View) -> Option<String> {
        let read = |key: &ObjectKey| -> Option<Value> {
            serde_json::from_slice(&view.get(&key.storage_key())?.value).ok()
        };
        let machine = read(&self.object(resources::MACHINES))?;
        (identity(&machine) == Some(self.identity().as_str())).then_some(())?;
        range(&read(&self.object(resources::NODES))?)
    }

    /// Asks once for the machine's name and pod addresses. No token is asked for: this is for who is of the store already.
    ///
    /// # Errors
    /// It is not enrolled, or not yet.
    pub async fn attempt(&self, client: &SharedClient) -> Result<String, EnrolmentError> {
        let key = self.object(resources::MACHINES);
        let machine = match client.get(&key).await? {
            Some(machine) => machine,
            None => {
                let mut object = json!({
                    "apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": self.name},
                    "spec": {"identityKey": self.identity()},
                });
                if self.may_vote {
                    object["spec"]["voting"] = json!(VoterEligibility::Allowed);
                }
                self.create(client, &key, object).await?
            }
        };
        if identity(&machine).is_some() {
            return self.place(client, machine).await;
        }
        let mut taken = machine;
        self.take(&mut taken);
        client.call(update(&key, taken)).await?;
        self.complete(client).await
    }

    /// Asks once for the pod addresses of a machine that was admitted, and so has its Machine.
    ///
    /// # Errors
    /// It is not enrolled, or not yet.
    pub async fn complete(&self, client: &SharedClient) -> Result<String, EnrolmentError> {
        let key = self.object(resources::MACHINES);
        let gone = || ApiError::from(Status::not_found(&key.resource, &key.name));
        let machine = client.get(&key).await?.ok_or_else(gone)?;
        self.place(client, machine).await
    }

    async fn place(
        &self,
        client: &SharedClient,
        mut machine: Value,
    ) -> Result<String, EnrolmentError> {
        if identity(&machine) != Some(self.identity().as_str()) {
            return Err(EnrolmentError::Taken { name: self.name.clone() });
        }
        if machine.pointer("/spec/voting") == Some(&json!(VoterEligibility::Expelled)) {
            return Err(EnrolmentError::Expelled { name: self.name.clone() });
        }
        let key = self.object(resources::NODES);
        let node = match client.get(&key).await? {
            Some(node) => node,
            None => self.create(client, &key, self.node()).await?,
        };
        let range = range(&node).ok_or_else(|| EnrolmentError::NoAddresses(self.name.clone()))?;
        let ranges = json!([range]);
        if machine.pointer("/spec/podCIDRs") != Some(&ranges) {
            set_spec(&mut machine, "podCIDRs", ranges);
            client.call(update(&self.object(resources::MACHINES), machine)).await?;
        }
        Ok(range)
    }

    /// Makes a Machine without a key this one's. That a stranger has asked to be let in under the name counts for nothing.
    fn take(&self, machine: &mut Value) {
        set_spec(machine, "identityKey", self.identity().into());
        let newcomer = machine.pointer("/spec/newcomer");
        if newcomer.is_some_and(|it| it["approved"] != true) {
            machine["spec"].as_object_mut().map(|spec| spec.remove("newcomer"));
            if self.may_vote && machine.pointer("/spec/voting").is_none() {
                set_spec(machine, "voting", json!(VoterEligibility::Allowed));
            }
        }
    }

    /// Makes an object, and gives it back as it is then, whoever made it.
    async fn create(
        &self,
        client: &SharedClient,
        key: &ObjectKey,
        object: Value,
    ) -> Result<Value, EnrolmentError> {
        match client.call(Step::Create { resource: key.resource.clone(), object }).await {
            Err(refusal) if !refusal.is("AlreadyExists") => return Err(refusal.into()),
            _ => {}
        }
        Ok(client.get(key).await?.unwrap_or_default())
    }

    fn node(&self) -> Value {
        let mut labels = json!({
            "kubernetes.io/hostname": self.name,
            "kubernetes.io/os": "linux",
            "kubernetes.io/arch": architecture(),
        });
        if self.voter {
            labels["node-role.kubernetes.io/control-plane"] = json!("");
        }
        json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {"name": self.name, "labels": labels},
            "spec": Self::node_spec(&self.name, self.in_cloud),
        })
    }

    fn identity(&self) -> String {
        STANDARD.encode(&self.key)
    }

    fn object(&self, resource: podium_types::GroupResource) -> ObjectKey {
        ObjectKey::new(resource, "", self.name.clone())
    }
}

fn identity(machine: &Value) -> Option<&str> {
    machine.pointer("/spec/identityKey").and_then(Value::as_str)
}

fn range(node: &Value) -> Option<String> {
    node.pointer("/spec/podCIDR").and_then(Value::as_str).map(str::to_owned)
}

fn set_spec(machine: &mut Value, field: &str, value: Value) {
    object::child_mut(object::map_of(machine), "spec").insert(field.to_owned(), value);
}

fn update(key: &ObjectKey, object: Value) -> Step {
    Step::Update { key: key.clone(), subresource: None, object }
}

/// Kubernetes' names.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stranger_that_has_asked_under_its_name_does_not_cost_a_machine_its_vote() {
        let enrolment = JoinRequest {
            name: "n4".into(),
            key: vec![9],
            voter: false,
            may_vote: true,
            in_cloud: false,
        };
        let taken = |approved: bool| {
            let mut machine = json!({"spec": {"newcomer": {"approved": approved}}});
            enrolment.take(&mut machine);
            machine["spec"].take()
        };
        assert_eq!(taken(false), json!({"identityKey": "CQ==", "voting": "Allowed"}));
        assert_eq!(taken(true), json!({"identityKey": "CQ==", "newcomer": {"approved": true}}));
    }
}
