//! Feeds the objects that Podium accepts to the decoders of the controllers and of the nodes.

use podium_controllers::{Cache, ObjectEvent};
use podium_types::k8s::api::core::v1::{ConfigMap, Node, Pod, Secret, Service};
use podium_types::k8s::api::discovery::v1::EndpointSlice;
use podium_types::schema::{self, FieldValidation};
use podium_types::{canonical, kinds, object};
use serde_json::Value;

/// Returns `None` if every decoder reads the response's object, or if it has none.
pub(crate) fn find_error(body: &Value) -> Option<String> {
    let resource = kinds::served()
        .iter()
        .find(|it| body["kind"] == *it.kind.name && body["apiVersion"] == it.kind.api_version())?;
    // This drops the nulls, which only responses have.
    let mut stored = schema::check(&resource.kind, body.clone(), FieldValidation::Ignore)
        .expect("a valid response")
        .object;
    if let Some(conversion) = resource.conversion() {
        stored = (conversion.to_storage)(&stored);
    }
    let json = canonical::encode(&stored);
    let on_nodes = match &*resource.kind.name {
        "ConfigMap" => object::from_stored::<ConfigMap>(&json).err(),
        "EndpointSlice" => object::from_stored::<EndpointSlice>(&json).err(),
        "Node" => object::from_stored::<Node>(&json).err(),
        "Pod" => object::from_stored::<Pod>(&json).err(),
        "Secret" => object::from_stored::<Secret>(&json).err(),
        "Service" => object::from_stored::<Service>(&json).err(),
        _ => None,
    };
    let event = ObjectEvent::shared(
        object::key_of(resource.storage_resource().clone(), &stored),
        1,
        json.into(),
    );
    let cached =
        Cache::new().apply(&event).and_then(|change| change.after).expect("a cached object");
    on_nodes.map(|error| error.to_string()).or(cached.decode_error.as_deref().map(str::to_owned))
}
