//! Credential revocation for open connections. Records the credential that authenticated each connection, and closes
//! the connection when that admin key is revoked or its CA or token-signing key is retired.
//!
//! The handshake is not enough: resumed TLS sessions are not verified again, and keys can change while a connection is
//! open.

pub(crate) mod deleted_user;

use std::sync::Arc;

use podium_store::StoreHandle;
use tokio::sync::watch;
use tokio_rustls::rustls::pki_types::CertificateDer;

use crate::authentication::admin_keys::{self, Administrators};
use crate::authentication::client_certificate::{self, AdminKey, user_of};
use crate::authentication::{User, tokens};

/// The credential that authenticated a connection.
#[derive(Debug)]
pub(crate) enum ConnectionCredential {
    /// An administrator's key.
    Key(AdminKey),
    /// A certificate issued by the cluster CA.
    Certificate(CertificateDer<'static>),
    /// No client certificate, so requests use tokens. Holds the ID of the token-signing key at the time the connection
    /// opened.
    Tokens(Option<String>),
}

/// Identifies connection credentials and detects their revocation.
pub(crate) struct RevocationWatcher {
    store: Arc<dyn StoreHandle>,
    token_keys: tokens::KeyRing,
    configured: AdminKey,
    changes: watch::Sender<()>,
}

impl RevocationWatcher {
    /// Creates a watcher. `configured` is the admin key in the machine config.
    pub(crate) fn new(store: Arc<dyn StoreHandle>, configured: AdminKey) -> Arc<Self> {
        Arc::new(Self {
            store,
            token_keys: tokens::KeyRing::default(),
            configured,
            changes: watch::Sender::new(()),
        })
    }

    /// Watches the keys in the store and notifies all connections of changes, so that they need only one store watch.
    /// Never returns.
    pub(crate) async fn watch_keys(self: Arc<Self>) {
        let store = &self.store;
        loop {
            let revision = store.local().revision();
            self.changes.send_replace(());
            let keys = [admin_keys::KEY, client_certificate::AUTHORITY, tokens::KEY];
            crate::key_watch::of(&**store, &keys, revision).await;
        }
    }

    /// Returns the user and credential for a handshake's certificate chain, or `None` if it is no longer valid.
    pub(crate) fn authenticate(
        &self,
        chain: Option<&[CertificateDer<'_>]>,
    ) -> Option<(User, ConnectionCredential)> {
        // Without a certificate the client may send tokens, so the connection is tied to a token-signing key.
        let Some(leaf) = chain.and_then(<[_]>::first) else {
            let signer = self
                .token_keys
                .keys(&self.store.local())
                .and_then(|keys| keys.ids().into_iter().next());
            return Some((User::anonymous(), ConnectionCredential::Tokens(signer)));
        };
        let add_credential_id = |mut user: User| {
            if !user.is_anonymous() {
                let id = format!("X509SHA256={}", super::identity(leaf));
                user.extra
                    .insert("authentication.kubernetes.io/credential-id".to_owned(), vec![id]);
            }
            user
        };
        let key = AdminKey::from_certificate(leaf)?;
        let administrators = Administrators::load(&self.store.local());
        if administrators.include(&key, &self.configured) {
            return Some((add_credential_id(User::admin()), ConnectionCredential::Key(key)));
        }
        let credential = ConnectionCredential::Certificate(leaf.clone().into_owned());
        (!administrators.is_revoked(&key) && self.is_valid(&credential))
            .then(|| (add_credential_id(user_of(chain, &self.configured)), credential))
    }

    /// Subscribes to key changes. Call this before authenticating the connection.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Completes when the credential is revoked.
    pub(crate) async fn wait_for_revocation(
        self: Arc<Self>,
        credential: Arc<ConnectionCredential>,
        mut changes: watch::Receiver<()>,
    ) {
        while changes.changed().await.is_ok() && self.is_valid(&credential) {}
    }

    /// Whether the store still trusts a credential. For tokens this covers only the signing key, because each request
    /// verifies its own token.
    fn is_valid(&self, credential: &ConnectionCredential) -> bool {
        let state = self.store.local();
        match credential {
            ConnectionCredential::Key(key) => {
                Administrators::load(&state).include(key, &self.configured)
            }
            ConnectionCredential::Certificate(leaf) => {
                client_certificate::is_signed_by_trusted_ca(leaf, &state)
            }
            ConnectionCredential::Tokens(None) => true,
            ConnectionCredential::Tokens(Some(signer)) => {
                self.token_keys.keys(&state).is_none_or(|keys| keys.ids().contains(signer))
            }
        }
    }
}
