//! A decoded object that keeps its JSON.

use std::ops::Deref;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::connect::api::decode;

/// The fields that a command reads, together with the whole document. The document is for structured output, which
/// includes unknown fields, and for library functions that take JSON.
#[derive(Debug, Default)]
pub(crate) struct WithJson<T> {
    pub(crate) view: T,
    pub(crate) json: Value,
}

impl<T> Deref for WithJson<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.view
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for WithJson<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        let view = decode(&json).map_err(|error| D::Error::custom(error.root_cause()))?;
        Ok(Self { view, json })
    }
}

impl<T> Serialize for WithJson<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::objects::{Page, Trouble};

    #[test]
    fn output_keeps_null_and_unknown_fields() {
        let items = json!([{"severity": "Warning", "cause": null, "addedLater": 1}]);
        let page: Page<WithJson<Trouble>> = decode(&json!({"items": items})).unwrap();
        assert_eq!(page.items[0].severity, "Warning");
        assert_eq!(json!(page.items), items);
    }
}
