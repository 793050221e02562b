//! Authentication: derives a [`User`] from a client's credentials.
//!
//! | credential | module |
//! |---|---|
//! | client certificate | [`client_certificate`], [`admin_keys`], [`person`]; issuance in [`certificate_request`], [`certificate_signer`] |
//! | service account token | [`tokens`] (signing keys and claims), [`service_account`] (validation) |
//! | OIDC ID token | `oidc` |
//! | dashboard session token | `dashboard_session` |
//!
//! `revocation` closes connections whose credential is no longer valid. Permissions are in [`crate::authorization`].

pub mod admin_keys;
pub(crate) mod bearer_token;
pub mod certificate_request;
pub mod certificate_signer;
pub mod client_certificate;
pub(crate) mod dashboard_session;
pub(crate) mod oidc;
pub mod person;
pub(crate) mod revocation;
pub mod service_account;
pub mod tokens;
mod user;

pub(crate) use user::user_info;
pub use user::{
    ANONYMOUS, AUTHENTICATED, INTERNAL, MASTERS, NODE_PREFIX, NODES, SERVICE_ACCOUNT_PREFIX,
    SERVICE_ACCOUNTS, UID_ATTRIBUTE, UNAUTHENTICATED, User, identity,
};
