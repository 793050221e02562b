//! The store, clock and webhook client, bundled so that the audit log and the OIDC authenticator can share them with
//! the request pipeline.

use std::sync::Arc;

use podium_store::StoreHandle;

use crate::host_traits::Clock;
use crate::webhook_client::WebhookClient;

pub(crate) struct Environment {
    pub(crate) store: Arc<dyn StoreHandle>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) webhook_client: Arc<dyn WebhookClient>,
}
