//! What parent and child say: frames of JSON behind their length. First the parent says the [`Limits`](crate::Limits), then each
//! request gets one answer. Both are the same program, so there are no versions.

use std::borrow::Cow;

use podium_types::validation::{Cause, CauseReason};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// No answer is longer: twice the largest object.
pub(crate) const ANSWER_BYTES_MAX: usize = 6 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request<'a> {
    /// Answered by `Vec<Option<String>>`.
    Check { expressions: Cow<'a, [String]>, variables: Vec<String> },
    /// Answered by [`EvaluationResult`].
    Evaluate {
        bindings: Cow<'a, Map<String, Value>>,
        variables: Cow<'a, [(String, String)]>,
        expressions: Cow<'a, [String]>,
        /// What the authorizer has said so far, to which question; `None` where there is none.
        decisions: Option<Cow<'a, [(Value, Value)]>>,
    },
    /// A schema to be known by this number from now on; with `alone`, in the place of all others. Answered by `()`.
    Learn { number: usize, schema: Cow<'a, Value>, alone: bool },
    /// Answered by `Vec<Objection>`.
    Judge { schema: usize, object: Cow<'a, Value>, old: Option<Cow<'a, Value>> },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EvaluationResult {
    pub(crate) values: Vec<Result<Value, String>>,
    /// For the authorizer. If there are any, the values do not count: the parent asks, and sends the request again.
    pub(crate) questions: Vec<Value>,
}

/// A [`Cause`], with the reason as a rule names it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RuleViolation {
    pub(crate) reason: String,
    pub(crate) field: String,
    pub(crate) message: String,
}

impl From<RuleViolation> for Cause {
    fn from(RuleViolation { reason, field, message }: RuleViolation) -> Self {
        let others = [CauseReason::Required, CauseReason::Forbidden, CauseReason::Duplicate];
        let reason = others.into_iter().find(|it| it.as_str() == reason);
        Self { reason: reason.unwrap_or(CauseReason::Invalid), field, message }
    }
}

pub(crate) fn frame(message: &impl Serialize) -> Vec<u8> {
    let mut frame = vec![0; 4];
    serde_json::to_writer(&mut frame, message).expect("all keys are texts");
    let length = u32::try_from(frame.len() - 4).unwrap_or(u32::MAX);
    frame[..4].copy_from_slice(&length.to_le_bytes());
    frame
}
