//! Evaluates the CEL device selectors of Dynamic Resource Allocation for the scheduler. Sends one request per
//! ResourceSlice to the CEL worker processes.

use podium_api::Pipeline;
use podium_api::expressions::{CelEngine, Evaluation, EvaluationAborted};
use podium_controllers::scheduler::device_selectors::{
    Matches, SelectorRequest, SelectorResponse, SliceVersion,
};
use podium_types::object::list_at;
use serde_json::{Map, Value, json};

/// The CEL expression that builds the values of the variable `device`. It is needed because versions and quantities
/// have no JSON form.
const DEVICES: &str = "devices.map(it, {
    'index': it.index, 'driver': it.driver, 'allowMultipleAllocations': it.allowMultipleAllocations,
    'attributes': it.attributes.transformMap(domain, entries, entries.transformMap(name, entry,
        has(entry.version) ? semver(entry.version) : entry.map(kind, entry[kind])[0])),
    'capacity': it.capacity.transformMap(domain, entries, entries.transformMap(name, entry, quantity(entry.value)))
})";

pub(crate) async fn evaluate(pipeline: Pipeline, request: SelectorRequest) -> SelectorResponse {
    let slices = match_slices(&*pipeline.external().expressions, &request).await;
    SelectorResponse { selectors: request.selectors, slices: slices.map_err(|aborted| aborted.0) }
}

/// Evaluates the request's CEL selectors on the devices of each ResourceSlice, as one chain of filters. Returns for
/// each slice the indexes of the devices that match all selectors, or the evaluation error.
async fn match_slices(
    engine: &dyn CelEngine,
    request: &SelectorRequest,
) -> Result<Vec<(SliceVersion, Matches)>, EvaluationAborted> {
    // A selector that compiles on its own cannot close the call into which it is pasted.
    let errors = engine.check(&request.selectors, &["device"]).await?;
    if let Some(error) = errors.into_iter().flatten().next() {
        return Err(EvaluationAborted(error));
    }
    let filters: Vec<_> =
        request.selectors.iter().map(|selector| format!(".filter(device, {selector}\n)")).collect();
    let expressions = vec![format!("{DEVICES}{}.map(device, device.index)", filters.concat())];
    let mut evaluation = Evaluation { expressions, ..Evaluation::default() };
    let mut results = Vec::new();
    for (version, slice) in &request.slices {
        evaluation
            .bindings
            .insert("devices".to_owned(), convert_devices(slice, &request.selectors));
        // A missing result counts as null, which fails to decode below.
        let indexes = engine.evaluate(&evaluation).await?.pop().unwrap_or(Ok(Value::Null));
        let matches = indexes
            .and_then(|indexes| serde_json::from_value(indexes).map_err(|error| error.to_string()));
        results.push((version.clone(), matches));
    }
    Ok(results)
}

/// Groups the attributes and capacities of a slice's devices by domain.
fn convert_devices(slice: &Value, selectors: &[String]) -> Value {
    let driver = slice["spec"]["driver"].as_str().unwrap_or_default();
    let devices = list_at(slice, &["spec", "devices"]).iter().enumerate();
    devices.map(|(index, device)| convert_device(index, device, driver, selectors)).collect()
}

fn convert_device(index: usize, device: &Value, driver: &str, selectors: &[String]) -> Value {
    let is_shared = device["allowMultipleAllocations"] == true;
    let mut input =
        json!({"index": index, "driver": driver, "allowMultipleAllocations": is_shared});
    for field in ["attributes", "capacity"] {
        input[field] = indexed_domains(selectors, field).into();
        for (name, value) in device[field].as_object().into_iter().flatten() {
            let (domain, name) = name.split_once('/').unwrap_or((driver, name));
            input[field][domain][name] = value.clone();
        }
    }
    input
}

/// Returns an empty map for each domain in a `field["domain"]` of the selectors. In Kubernetes an unknown domain is
/// empty, not an error.
fn indexed_domains(selectors: &[String], field: &str) -> Map<String, Value> {
    let after_field = selectors.iter().flat_map(|selector| selector.split(field).skip(1));
    after_field.filter_map(parse_index).map(|domain| (domain.to_owned(), json!({}))).collect()
}

/// Returns `domain` if the text starts with `["domain"`.
fn parse_index(text: &str) -> Option<&str> {
    let literal = text.trim_start().strip_prefix('[')?.trim_start().strip_prefix(['"', '\''])?;
    let (domain, _) = literal.split_once(['"', '\''])?;
    Some(domain)
}
