//! The get and list verbs.
//!
//! A read without a resourceVersion is linearizable, and fails if there is no Raft leader. A read with a
//! resourceVersion returns data that is at least that recent; `0` accepts whatever this server has. All pages of a list
//! are read at the revision in the continue token, until that revision is compacted. A list with the resourceVersion `0`
//! ignores its limit, as kube-apiserver's watch cache does.

use std::sync::Arc;

use podium_store::{Record, Revision, StoreError, View};
use podium_types::kind::resources;
use podium_types::resource::{Action, Verb};
use podium_types::selector::{FieldSelector, LabelSelector};
use podium_types::{ObjectKey, Resource, canonical};
use serde_json::Value;

use super::continue_token::ContinueToken;
use super::{
    ListOptions, Pipeline, ReadOptions, ResourceVersionMatch, ServedObject, Target, scale,
    served_object, splice,
};
use crate::authentication::User;
use crate::crd_conversion::is_current;
use crate::status::Status;

/// A list result.
#[derive(Debug, Clone)]
pub struct Listing {
    /// The objects, sorted by namespace and name.
    pub items: Vec<ServedObject>,
    /// The revision of the list.
    pub revision: u64,
    /// The token for the next page. `None` on the last page.
    pub continue_token: Option<String>,
    /// The number of remaining items, if known.
    pub remaining: Option<u64>,
}

/// Label and field selectors for a resource.
#[derive(Debug, Clone)]
pub(super) struct Selection {
    resource: Arc<Resource>,
    labels: LabelSelector,
    fields: FieldSelector,
}

impl Selection {
    pub(super) fn parse(
        resource: &Arc<Resource>,
        labels: &str,
        fields: &str,
    ) -> Result<Self, Status> {
        let labels = LabelSelector::parse(labels).map_err(|error| {
            Status::bad_request(format!("unable to parse requirement: {error}"))
        })?;
        let fields = FieldSelector::parse(resource, fields)
            .map_err(|error| Status::bad_request(error.to_string()))?;
        Ok(Self { resource: Arc::clone(resource), labels, fields })
    }

    pub(super) fn resource(&self) -> &Arc<Resource> {
        &self.resource
    }

    /// Returns true if there are no selectors.
    pub(super) fn matches_all(&self) -> bool {
        self.labels.matches_all() && self.fields.is_empty()
    }

    /// Matches a record that is already in the served version.
    pub(super) fn matches(&self, record: &Arc<Record>) -> bool {
        self.evaluate(record, true)
    }

    /// Returns true if a record may match, judging only by what does not depend on its conversion to the served
    /// version.
    pub(super) fn may_match(&self, record: &Arc<Record>) -> bool {
        self.evaluate(record, is_current(&self.resource, record))
    }

    /// Matches a record against the selectors. Unless `check_fields` is set, the only field that counts is the name.
    fn evaluate(&self, record: &Arc<Record>, check_fields: bool) -> bool {
        if self.matches_all() {
            return true;
        }
        // Fast path: single-object watches are common, and most events are for other objects.
        let name = record.key.rsplit('/').next();
        if self.fields.exact("metadata.name").is_some_and(|selected| Some(selected) != name) {
            return false;
        }
        // Valid labels and node names have no JSON escapes, so they are compared as stored, without parsing the object.
        if !self.labels.matches_all() {
            let labels = splice::labels(&record.value).unwrap_or_default();
            let read_label =
                |key: &str| canonical::pick(labels, [key])[0].map(|value| value.trim_matches('"'));
            if !self.labels.matches_labels(read_label) {
                return false;
            }
        }
        if !check_fields || self.fields.is_empty() {
            return true;
        }
        if *self.resource.storage_resource() == resources::PODS
            && let Some(node) = self.fields.exact("spec.nodeName")
            && memchr::memmem::find(&record.value, node.as_bytes()).is_none()
        {
            return false;
        }
        self.fields
            .matches(&ServedObject::record(Arc::clone(&self.resource), record.clone()).value())
    }

    /// Returns the store key prefix to scan.
    pub(super) fn prefix(&self, namespace: &str) -> String {
        let namespace = if self.resource.namespaced() && namespace.is_empty() {
            // A field selector can narrow a request for all namespaces to one.
            self.fields.exact("metadata.namespace").filter(|name| !name.is_empty())
        } else {
            Some(namespace)
        };
        ObjectKey::prefix(self.resource.storage_resource(), namespace)
    }

    /// Returns the store key if the selection can match only one object.
    fn single_key(&self, prefix: &str) -> Option<String> {
        let name = self.fields.exact("metadata.name")?;
        let whole_namespace = prefix.split('/').filter(|part| !part.is_empty()).count() == 4;
        whole_namespace.then(|| format!("{prefix}{name}"))
    }
}

impl Pipeline {
    /// Gets an object or subresource.
    ///
    /// # Errors
    /// 404, authorization errors and store errors.
    pub async fn get(
        &self,
        user: &User,
        target: &Target<'_>,
        options: &ReadOptions,
    ) -> Result<ServedObject, Status> {
        self.authorize_target(user, "get", target).await?;
        check_verb(target, Verb::Get)?;
        let view = self.view_for("", options.resource_version, None).await?;
        let Some(record) = view.get(&target.key()) else {
            return Err(Status::not_found(&target.resource.names, target.name));
        };
        let record = &self.convert_record(&target.resource, record).await?;
        match target.action() {
            None | Some(Action::Part) => {
                let served = ServedObject::record(Arc::clone(&target.resource), record.clone());
                Ok(self.set_renew_time(&target.resource, served))
            }
            Some(Action::Scale) => {
                let mut object = served_object::parse(record);
                podium_types::object::set_resource_version(
                    &mut object,
                    Some(record.mod_revision.0),
                );
                let scale = scale::read_scale(&target.resource.definition, &object)?;
                Ok(ServedObject::from_value(Arc::clone(&target.resource), scale))
            }
            Some(_) => Err(Status::method_not_allowed(&target.names(), "get")),
        }
    }

    /// Authorizes `verb` on a streaming subresource such as `log`, and returns its pod or Machine.
    ///
    /// # Errors
    /// As [`Pipeline::get`].
    pub async fn object_for_stream(
        &self,
        user: &User,
        verb: &str,
        target: &Target<'_>,
    ) -> Result<Value, Status> {
        self.authorize_target(user, verb, target).await?;
        self.object(target).await
    }

    /// Gets an object for an already authorized request. Without a leader, uses the last known state.
    ///
    /// # Errors
    /// 404 and store errors.
    pub(crate) async fn object(&self, target: &Target<'_>) -> Result<Value, Status> {
        let view = self.view_or_last().await?;
        match view.get(&target.key()) {
            Some(record) => {
                Ok(ServedObject::record(Arc::clone(&target.resource), record.clone()).value())
            }
            None => Err(Status::not_found(&target.resource.names, target.name)),
        }
    }

    /// Lists objects in one or all namespaces, optionally paginated.
    ///
    /// # Errors
    /// 400 for invalid selectors or tokens, 410 if the page's revision was compacted.
    pub async fn list(
        &self,
        user: &User,
        target: &Target<'_>,
        options: &ListOptions,
    ) -> Result<Listing, Status> {
        self.authorize_fields(user, "list", target, &options.field_selector).await?;
        check_verb(target, Verb::List)?;
        let selection =
            Selection::parse(&target.resource, &options.label_selector, &options.field_selector)?;
        let prefix = selection.prefix(target.namespace);
        let continuation = options.continue_token.as_deref().filter(|token| !token.is_empty());
        let continuation = continuation.map(ContinueToken::parse).transpose()?;
        let view = self.view_of_list(&prefix, options, continuation.as_ref()).await?;
        let is_whole = options.resource_version == Some(0) && continuation.is_none();
        let limit = options.limit.filter(|_| !is_whole);
        let after = continuation.map(|continuation| format!("{prefix}{}", continuation.after));
        let Page { mut records, continue_token, remaining } =
            read_page(&view, &selection, &prefix, after.as_deref(), limit);
        let resource = &target.resource;
        // Custom resources stored in another version need conversion before field selectors can be applied.
        if !records.iter().all(|record| is_current(resource, record)) {
            self.converter(resource)?.records(&mut records).await?;
            records.retain(|record| selection.matches(record));
        }
        let serve = |record| {
            self.set_renew_time(resource, ServedObject::record(Arc::clone(resource), record))
        };
        let items = records.into_iter().map(serve).collect();
        Ok(Listing { items, revision: view.revision().0, continue_token, remaining })
    }

    /// Returns the view from which a list is served: the continue token's revision, or the one that the options select.
    async fn view_of_list(
        &self,
        prefix: &str,
        options: &ListOptions,
        continuation: Option<&ContinueToken>,
    ) -> Result<View, Status> {
        let Some(continuation) = continuation else {
            let ListOptions { resource_version, resource_version_match, .. } = *options;
            let view = self.view_for(prefix, resource_version, resource_version_match).await?;
            // A client watches from the list's revision. A watch refuses a revision that several events may share, so
            // commit an empty transaction to get a new one.
            let is_ambiguous = resource_version.is_none()
                && self
                    .store
                    .watch(prefix, view.revision())
                    .is_ok_and(|watch| watch.is_start_ambiguous());
            if is_ambiguous && self.barrier().await.is_ok() {
                return self.view().await;
            }
            return Ok(view);
        };
        if options.resource_version.is_some_and(|version| version != 0) {
            return Err(Status::bad_request(
                "specifying resource version is not allowed when using continue",
            ));
        }
        match continuation.revision {
            None => self.view().await,
            Some(revision) => match self.view_of_revision(prefix, revision).await {
                Err(status) if status.reason == "Expired" => Err(expired_page(continuation)),
                result => result,
            },
        }
    }

    /// Returns a view in which the keys with this prefix satisfy the resourceVersion options.
    pub(super) async fn view_for(
        &self,
        prefix: &str,
        version: Option<u64>,
        version_match: Option<ResourceVersionMatch>,
    ) -> Result<View, Status> {
        match (version, version_match) {
            (None, Some(_)) => Err(forbidden_match("unless resourceVersion is provided")),
            (Some(0), Some(ResourceVersionMatch::Exact)) => {
                Err(forbidden_match("\"Exact\" for resourceVersion \"0\""))
            }
            (None, None) => self.view().await,
            (Some(version), Some(ResourceVersionMatch::Exact)) => {
                self.view_of_revision(prefix, version).await
            }
            (Some(version), Some(ResourceVersionMatch::NotOlderThan) | None) => {
                let local = self.store.local();
                if local.revision() >= Revision(version) {
                    return Ok(local);
                }
                let view = self.view().await?;
                let latest = view.revision();
                if latest < Revision(version) {
                    return Err(Status::resource_version_too_large(version, latest.0));
                }
                Ok(view)
            }
        }
    }

    /// Returns the store's state at exactly this revision. This server may have to catch up first.
    async fn view_of_revision(&self, prefix: &str, revision: u64) -> Result<View, Status> {
        let result = match self.store.view_at(prefix, Revision(revision)) {
            Err(StoreError::Future { .. }) => {
                self.view().await?;
                self.store.view_at(prefix, Revision(revision))
            }
            result => result,
        };
        result.map_err(|error| Status::from_store(&error))
    }
}

/// Rejects verbs that the resource or subresource does not support.
pub(super) fn check_verb(target: &Target<'_>, verb: Verb) -> Result<(), Status> {
    let is_supported = match &target.subresource {
        None => target.resource.has(verb),
        Some(part) => part.verbs.contains(&verb),
    };
    if is_supported {
        Ok(())
    } else {
        Err(Status::method_not_allowed(&target.names(), verb.as_str()))
    }
}

/// The records of a [`Listing`].
struct Page {
    records: Vec<Arc<Record>>,
    continue_token: Option<String>,
    remaining: Option<u64>,
}

/// Reads up to `limit` records that may match the selection, starting after the key `after`. A limit of 0 means no
/// limit.
fn read_page(
    view: &View,
    selection: &Selection,
    prefix: &str,
    after: Option<&str>,
    limit: Option<usize>,
) -> Page {
    let mut page = Page { records: Vec::new(), continue_token: None, remaining: None };
    if let Some(key) = selection.single_key(prefix) {
        page.records.extend(view.get(&key).filter(|record| selection.may_match(record)).cloned());
        return page;
    }
    let limit = limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let mut matching = view
        .range_after(prefix, after.unwrap_or_default())
        .filter(|record| selection.may_match(record));
    page.records.extend(matching.by_ref().take(limit).cloned());
    if let (Some(last), Some(_)) = (page.records.last(), matching.next()) {
        let after = last.key[prefix.len()..].to_owned();
        page.continue_token =
            Some(ContinueToken { revision: Some(view.revision().0), after }.print());
        // As in Kubernetes, there is no count with selectors. One remaining record was consumed above.
        page.remaining =
            selection.matches_all().then(|| (matching.count() as u64).saturating_add(1));
    }
    page
}

/// Builds the 410 response for a continue token whose revision was compacted. It includes a token that continues at the
/// latest state.
fn expired_page(continuation: &ContinueToken) -> Status {
    let mut status = Status::expired(
        "The provided continue parameter is too old to display a consistent list result. You can start a new list \
         without the continue parameter, or use the continue token in this response to retrieve the remainder of the \
         results. Continuing with the provided token results in an inconsistent list - objects that were created, \
         modified, or deleted between the time the first chunk was returned and now may show up in the list.",
    );
    let fresh = ContinueToken { revision: None, after: continuation.after.clone() };
    status.continue_token = Some(fresh.print());
    status
}

fn forbidden_match(detail: &str) -> Status {
    Status::invalid_field(
        "ListOptions.meta.k8s.io \"\"",
        "resourceVersionMatch",
        "FieldValueForbidden",
        &format!("Forbidden: resourceVersionMatch is forbidden {detail}"),
    )
}
