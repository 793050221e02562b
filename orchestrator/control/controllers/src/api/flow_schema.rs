//! API Priority and Fairness controller: sets each FlowSchema's `Dangling` condition, and recreates deleted built-in
//! FlowSchemas and priority levels.

use podium_types::k8s::api::flowcontrol::v1::{FlowSchema, FlowSchemaCondition};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::kind::resources::{FLOW_SCHEMAS, PRIORITY_LEVELS};
use podium_types::kinds::flowcontrol::builtin;
use podium_types::kinds::flowcontrol::flow_schema::DANGLING;
use podium_types::{Now, ObjectKey, Step};
use serde_json::{Value, json};

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::Object;
use crate::plan::Plan;
use crate::workload::status;

#[derive(Debug, Clone, Copy, Default)]
pub struct FlowController;

impl Controller for FlowController {
    fn name(&self) -> &'static str {
        "flow-schema-controller"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let key = &*change.key;
        if key.resource == FLOW_SCHEMAS {
            return vec![key.clone()];
        }
        if key.resource != PRIORITY_LEVELS {
            return Vec::new();
        }
        let schemas = cache.all::<FlowSchema>().filter(|(_, schema)| level_of(schema) == *key);
        schemas.map(|(key, _)| (**key).clone()).chain([key.clone()]).collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let step = if cache.object(key).is_some() {
            cache
                .get_with_object::<FlowSchema>(key)
                .and_then(|(object, schema)| update_condition(cache, object, schema, now))
        } else {
            let builtin =
                builtin::objects().into_iter().find(|(builtin_key, _)| builtin_key == key);
            builtin.map(|(key, object)| Step::Create { resource: key.resource, object })
        };
        Plan::from_steps(step.into_iter().collect())
    }
}

fn level_of(schema: &FlowSchema) -> ObjectKey {
    ObjectKey::new(PRIORITY_LEVELS, "", schema.spec.priority_level_configuration.name.as_str())
}

/// Updates the `Dangling` condition if it is out of date.
fn update_condition(cache: &Cache, object: &Object, schema: &FlowSchema, now: Now) -> Option<Step> {
    let level = level_of(schema);
    let (status, reason, verb) = match cache.object(&level) {
        Some(_) => ("False", "Found", "is"),
        None => ("True", "NotFound", "is not"),
    };
    let conditions = schema.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let (stored_dangling, others): (Vec<_>, Vec<_>) =
        conditions.partition(|condition| condition.type_ == DANGLING);
    let unchanged =
        stored_dangling.first().filter(|condition| condition.status.as_deref() == Some(status));
    let since = unchanged.and_then(|condition| condition.last_transition_time.clone());
    let dangling = FlowSchemaCondition {
        type_: DANGLING.to_owned(),
        status: Some(status.to_owned()),
        reason: Some(reason.to_owned()),
        message: Some(format!(
            "the referenced PriorityLevelConfiguration {:?} {verb} present",
            level.name
        )),
        last_transition_time: Some(since.unwrap_or(Time(now.wall))),
    };
    if stored_dangling == [&dangling] {
        return None;
    }
    let conditions: Vec<_> = others.into_iter().chain([&dangling]).collect();
    Some(status::write_with_annotations(
        object,
        &Value::Null,
        json!({"conditions": conditions}),
        None,
    ))
}
