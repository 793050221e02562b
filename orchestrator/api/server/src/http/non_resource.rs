//! What is served and is no object. [`super::route`] says which path is which.

pub(super) mod backups;
pub(super) mod dashboard;
pub(super) mod discovery;
pub(super) mod health;
pub(super) mod openapi;
pub(super) mod openid;
pub(super) mod prometheus;
pub(super) mod recovery;
pub(super) mod rotation;
