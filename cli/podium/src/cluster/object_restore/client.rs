//! Requests for objects of any kind. Their paths come from API discovery.

use std::cell::RefCell;
use std::collections::BTreeMap;

use podium_backup::partial::{Destination, Item, Reference, RestoreError};
use serde_json::Value;

use crate::cluster::objects::{list, text};
use crate::connect::Api;
use crate::connect::api::escaped;

/// Implements [`Destination::copy_data`].
type CopyData<'a> = dyn Fn(&Item, &Value, Option<&mut Value>) -> anyhow::Result<()> + 'a;

pub(crate) struct Client<'a> {
    api: &'a Api,
    copy_data: &'a CopyData<'a>,
    /// Discovery entries by API version and kind.
    resources: RefCell<BTreeMap<(String, String), Value>>,
}

impl<'a> Client<'a> {
    pub(crate) fn new(api: &'a Api, copy_data: &'a CopyData<'a>) -> Self {
        Self { api, copy_data, resources: RefCell::default() }
    }

    fn find_collection(&self, object: Reference<'_>) -> Result<String, RestoreError> {
        let Reference { api_version, kind, namespace, .. } = object;
        let base = match api_version.split_once('/') {
            Some((group, version)) => format!("/apis/{}/{}", escaped(group), escaped(version)),
            None => format!("/api/{}", escaped(api_version)),
        };
        let mut resources = self.resources.borrow_mut();
        let key = (api_version.to_owned(), kind.to_owned());
        if !resources.contains_key(&key) {
            let discovery = ignore_not_found(self.send("GET", &base, None))?.unwrap_or_default();
            for resource in list(&discovery, "/resources")
                .iter()
                .filter(|resource| !text(resource, "/name").contains('/'))
            {
                resources.insert(
                    (api_version.to_owned(), text(resource, "/kind").to_owned()),
                    resource.clone(),
                );
            }
        }
        let unknown = || RestoreError::Rejected {
            code: 404,
            message: format!("the cluster does not serve {kind} in {api_version}"),
        };
        let resource = resources.get(&key).ok_or_else(unknown)?;
        let scope = if resource["namespaced"] == true {
            format!("/namespaces/{}", escaped(namespace))
        } else {
            String::new()
        };
        Ok(format!("{base}{scope}/{}", text(resource, "/name")))
    }

    fn find_path(&self, object: Reference<'_>) -> Result<String, RestoreError> {
        Ok(format!("{}/{}", self.find_collection(object)?, escaped(object.name)))
    }

    fn send(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value, RestoreError> {
        let media_type =
            if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let body = body.map(Value::to_string).unwrap_or_default();
        let response = self
            .api
            .request(method, path, media_type, body.as_bytes())
            .map_err(|error| interrupt(&error))?;
        let document = serde_json::from_slice::<Value>(&response.body);
        if (200..300).contains(&response.status) {
            return document.map_err(|error| interrupt(&error.into()));
        }
        let message = document.map_or_else(
            |_| format!("HTTP {}", response.status),
            |status| text(&status, "/message").to_owned(),
        );
        Err(RestoreError::Rejected { code: response.status, message })
    }
}

impl Destination for Client<'_> {
    async fn get(&self, object: Reference<'_>) -> Result<Option<Value>, RestoreError> {
        ignore_not_found(self.find_path(object).and_then(|path| self.send("GET", &path, None)))
    }

    async fn create(&self, object: &Value) -> Result<Value, RestoreError> {
        self.send("POST", &self.find_collection(Reference::to(object))?, Some(object))
    }

    async fn patch(&self, object: Reference<'_>, patch: &Value) -> Result<(), RestoreError> {
        self.send("PATCH", &self.find_path(object)?, Some(patch)).map(drop)
    }

    async fn copy_data(
        &self,
        item: &Item,
        claim: &Value,
        volume: Option<&mut Value>,
    ) -> Result<(), RestoreError> {
        (self.copy_data)(item, claim, volume).map_err(|error| {
            error.downcast().unwrap_or_else(|error| {
                interrupt(&error.context(format!("cannot copy the data of {}", item.key)))
            })
        })
    }
}

fn interrupt(error: &anyhow::Error) -> RestoreError {
    RestoreError::Interrupted(format!("{error:#}"))
}

fn ignore_not_found(result: Result<Value, RestoreError>) -> Result<Option<Value>, RestoreError> {
    match result {
        Err(RestoreError::Rejected { code: 404, .. }) => Ok(None),
        result => result.map(Some),
    }
}
