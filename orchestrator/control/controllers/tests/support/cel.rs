//! Fake CEL for device selectors: every expression compiles, and matches the devices whose name starts with its text.

use std::sync::Arc;

use futures::future::BoxFuture;
use podium_api::expressions::{CelEngine, Evaluation, EvaluationAborted, NoCelEngine};
use podium_controllers::scheduler::device_selectors::{SelectorRequest, SelectorResponse};
use podium_types::validation::Cause;
use serde_json::Value;

type Results<'a, T> = BoxFuture<'a, Result<Vec<T>, EvaluationAborted>>;

pub struct CompilesAll;

impl CelEngine for CompilesAll {
    fn check_typed<'a>(
        &'a self,
        expressions: &'a [String],
        _: &'a [&'a str],
        _: &'a [&'a str],
    ) -> Results<'a, Option<String>> {
        Box::pin(async { Ok(vec![None; expressions.len()]) })
    }

    fn check_rules<'a>(&'a self, schema: &'a Value) -> Results<'a, Cause> {
        NoCelEngine.check_rules(schema)
    }

    fn evaluate<'a>(&'a self, evaluation: &'a Evaluation) -> Results<'a, Result<Value, String>> {
        NoCelEngine.evaluate(evaluation)
    }

    fn validate_rules<'a>(
        &'a self,
        schema: &'a Arc<Value>,
        object: &'a Value,
        old: Option<&'a Value>,
    ) -> Results<'a, Cause> {
        NoCelEngine.validate_rules(schema, object, old)
    }
}

pub fn select_by_prefix(
    SelectorRequest { selectors, slices }: SelectorRequest,
) -> SelectorResponse {
    let matches = |slice: &Value| {
        let devices = slice["spec"]["devices"].as_array().into_iter().flatten();
        let names = devices.filter_map(|it| it["name"].as_str()).enumerate();
        names
            .filter(|(_, name)| selectors.iter().all(|it| name.starts_with(it)))
            .map(|(index, _)| index)
            .collect()
    };
    let slices =
        Ok(slices.into_iter().map(|(version, slice)| (version, Ok(matches(&slice)))).collect());
    SelectorResponse { selectors, slices }
}
