//! By what a connection was let in, and its end when that counts no more: an administrator's key that is revoked, an authority or a key
//! for tokens that is dropped.
//!
//! The handshake alone does not tell: a session that is resumed is not verified again, and keys change while it goes on.

pub(crate) mod deleted_user;

use std::sync::Arc;

use podium_store::StoreHandle;
use tokio::sync::watch;
use tokio_rustls::rustls::pki_types::CertificateDer;

use crate::authentication::admin_keys::{self, Administrators};
use crate::authentication::client_certificate::{self, AdminKey, user_of};
use crate::authentication::{User, tokens};

/// See the module.
#[derive(Debug)]
pub(crate) enum ConnectionCredential {
    /// An administrator's key.
    Key(AdminKey),
    /// A certificate of the cluster's authority.
    Certificate(CertificateDer<'static>),
    /// Tokens, if anything; this key signed them when the connection began.
    Tokens(Option<String>),
}

/// Gives warrants, and knows when they end.
pub(crate) struct RevocationWatcher {
    store: Arc<dyn StoreHandle>,
    token_keys: tokens::KeyRing,
    configured: AdminKey,
    changes: watch::Sender<()>,
}

impl RevocationWatcher {
    /// `configured`: the administrator's key of the machine's config.
    pub(crate) fn new(store: Arc<dyn StoreHandle>, configured: AdminKey) -> Arc<Self> {
        Arc::new(Self {
            store,
            token_keys: tokens::KeyRing::default(),
            configured,
            changes: watch::Sender::new(()),
        })
    }

    /// Tells all connections when keys change, so that none has to watch the store; never returns.
    pub(crate) async fn follow(self: Arc<Self>) {
        let store = &self.store;
        loop {
            let seen = store.local().revision();
            self.changes.send_replace(());
            let keys = [admin_keys::KEY, client_certificate::AUTHORITY, tokens::KEY];
            crate::key_watch::of(&**store, &keys, seen).await;
        }
    }

    /// Who has come through a handshake with this chain, and by what; `None` if that counts no more.
    pub(crate) fn give(
        &self,
        chain: Option<&[CertificateDer<'_>]>,
    ) -> Option<(User, ConnectionCredential)> {
        let Some(leaf) = chain.and_then(<[_]>::first) else {
            let signer = self
                .token_keys
                .of(&self.store.local())
                .and_then(|keys| keys.ids().into_iter().next());
            return Some((User::anonymous(), ConnectionCredential::Tokens(signer)));
        };
        let key = AdminKey::of(leaf)?;
        let administrators = Administrators::of(&self.store.local());
        if administrators.include(&key, &self.configured) {
            return Some((User::admin(), ConnectionCredential::Key(key)));
        }
        let warrant = ConnectionCredential::Certificate(leaf.clone().into_owned());
        (!administrators.is_revoked(&key) && self.holds(&warrant))
            .then(|| (user_of(chain, &self.configured), warrant))
    }

    /// For a warrant that is given after this call.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Done when a warrant counts no more.
    pub(crate) async fn ended(
        self: Arc<Self>,
        warrant: Arc<ConnectionCredential>,
        mut changes: watch::Receiver<()>,
    ) {
        while changes.changed().await.is_ok() && self.holds(&warrant) {}
    }

    fn holds(&self, warrant: &ConnectionCredential) -> bool {
        let state = self.store.local();
        match warrant {
            ConnectionCredential::Key(key) => {
                Administrators::of(&state).include(key, &self.configured)
            }
            ConnectionCredential::Certificate(leaf) => {
                client_certificate::is_vouched_for(leaf, &state)
            }
            ConnectionCredential::Tokens(None) => true,
            ConnectionCredential::Tokens(Some(signer)) => {
                self.token_keys.of(&state).is_none_or(|keys| keys.ids().contains(signer))
            }
        }
    }
}
