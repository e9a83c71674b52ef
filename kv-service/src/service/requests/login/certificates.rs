//! Issues certificates to users, and logs their holders in.

use std::net::IpAddr;
use std::sync::Arc;

use kv_client::command::{AccessError, CertificateLogin, ROOT, UserId};
use kv_client::internal::authority::{Authority, Subject, forever};
use kv_client::protocol::{Answer, Certificates, Refusal, SignedCertificate, encode_head};
use serde::Serialize;
use subtle::ConstantTimeEq;

use crate::service::Service;
use crate::service::reply::Reply;
use crate::store::{Access, VERSION_8};

/// The length of an uncompressed point on P-256.
const PUBLIC_KEY_BYTES: usize = 65;

impl Service {
    /// Returns the user of a certificate that the cluster has issued, or `None` if that user has been deleted.
    ///
    /// # Errors
    /// This node does not know the certificate, and could not check whether it was issued a moment ago.
    pub(crate) async fn log_in_by_certificate(
        &self,
        name: &str,
        id: u128,
    ) -> Result<Option<UserId>, Refusal> {
        if let Some(user) = self.access().certificate_user(name, Some(id)) {
            return Ok(Some(user));
        }
        self.catch_up_briefly().await?;
        Ok(self.access().certificate_user(name, Some(id)))
    }

    /// Returns `root` if the certificate proves that the client holds the key of this node's CA.
    pub(crate) async fn log_in_by_ca_key(
        &self,
        name: &str,
        id: u128,
        source: Option<IpAddr>,
    ) -> Option<UserId> {
        if name != ROOT {
            return None;
        }
        let expected = self.with_authority(|authority| Ok(authority.root_login_id())).await.ok()?;
        if !bool::from(expected.to_le_bytes().ct_eq(&id.to_le_bytes())) {
            return None;
        }
        let (root, _) = self.access().find(ROOT)?;
        tracing::warn!(source = source.map(tracing::field::display), "root has logged in with the CA's key");
        Some(root)
    }

    pub(in crate::service) fn show_certificates(self: &Arc<Self>, caller: UserId, reply: Reply) {
        self.respond_to_root(caller, reply, async |service, access| {
            let authority = match service.cluster_version() {
                Some(found @ ..VERSION_8) => {
                    Err(Refusal::NotSupportedYet { needed: VERSION_8, found }.to_string())
                }
                _ => service.with_authority(Ok).await,
            };
            let predecessor = authority.as_ref().ok().and_then(|authority| authority.predecessor.clone());
            let name = authority.map(|authority| authority.name);
            Ok(Some(Certificates::new(name, predecessor, access.certificates().clone())))
        });
    }

    /// Like a password, the certificate does not expire.
    pub(in crate::service) fn sign_certificate(
        self: &Arc<Self>,
        name: String,
        public_key: Vec<u8>,
        caller: UserId,
        reply: Reply,
    ) {
        self.respond_to_root(caller, reply, async move |service, access| {
            let id = access.certificates().get(&name).ok_or(Refusal::Access(AccessError::UserUnknown))?.id;
            let subject = Subject::Login(name.clone(), id);
            let sign = move |authority: Authority| {
                if public_key.len() != PUBLIC_KEY_BYTES {
                    return Err("the public key is not a point on P-256".to_owned());
                }
                let chain =
                    authority.certify(&subject, forever(), &public_key).map_err(|error| error.to_string())?;
                Ok(SignedCertificate::new(chain, CertificateLogin::new(id, authority.name)))
            };
            let signed = service.with_authority(sign).await;
            if signed.is_ok() {
                tracing::info!(user = %access.describe(caller), "issued a certificate to {name:?}");
            }
            Ok(signed)
        });
    }

    /// Sends the result of `compute`, which gets users and roles that include every acknowledged change.
    fn respond_to_root<T, F>(
        self: &Arc<Self>,
        caller: UserId,
        reply: Reply,
        compute: impl FnOnce(Arc<Self>, Arc<Access>) -> F + Send + 'static,
    ) where
        T: Serialize,
        F: Future<Output = Result<T, Refusal>> + Send,
    {
        let service = Arc::clone(self);
        self.workers().spawn(async move {
            let respond = async {
                service.catch_up().await?;
                let access = service.access();
                access.rights(caller).and_then(|rights| rights.everything()).map_err(Refusal::Access)?;
                let value = compute(Arc::clone(&service), access).await?;
                Ok(service.response(Ok(Answer::Access), encode_head(&value).into()))
            };
            let response = async { respond.await.unwrap_or_else(|refusal| service.refused(refusal)) };
            reply.send_when_ready(response).await;
        });
    }

    /// Runs `work` on a blocking thread, because loading the CA may read files.
    async fn with_authority<T: Send + 'static>(
        &self,
        work: impl FnOnce(Authority) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let signer = self.parts.config.signer.clone();
        let done = tokio::task::spawn_blocking(move || work(signer.load()?)).await;
        done.map_err(|_stopping| "it is stopping".to_owned())?
    }
}
