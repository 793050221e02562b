//! HTTP endpoints that are not API resources, such as discovery, OpenAPI, health checks and metrics. [`super::route`]
//! maps paths to them.

pub(super) mod backups;
pub(super) mod dashboard;
pub(super) mod discovery;
pub(super) mod health;
pub(super) mod namespace_reports;
pub(super) mod openapi;
pub(super) mod openid;
pub(super) mod plan;
pub(super) mod prometheus;
pub(super) mod recovery;
pub(super) mod rotation;
pub(super) mod trash;
