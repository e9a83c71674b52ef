//! Context files, which hold all that a client needs to reach a cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_net::internal::{read_small_file, shown_path};
use raft_net::tls::{Tls, TlsConnector, TlsError, TlsFiles};
use rand::distr::{Alphanumeric, SampleString};
use serde::{Deserialize, Serialize};

use crate::command::Secret;
use crate::protocol::Credentials;
use crate::{Client, NoEndpoints, Options, TcpConnector};

/// Gives 190 random bits, in characters that need no quoting in a shell or a URL.
const PASSWORD_LENGTH: usize = 32;

/// A cluster's endpoints and CA, and one login. `kvd init` and `kvctl user add --save` write it as a TOML file.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = kv_client::Context::read("pay.context")?.client(kv_client::Options::default())?;
/// client.put("pay/greeting", "hello").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Context {
    /// The client addresses (`host:port`) of some nodes.
    pub endpoints: Vec<String>,
    /// The user name.
    pub user: String,
    /// The user's password.
    pub password: Secret,
    /// The CA certificates as PEM text, or `None` if the cluster does not use TLS.
    pub ca: Option<String>,
}

/// Why a context cannot be used. No message shows the password.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ContextError {
    /// The file is unreadable.
    #[error("{}: cannot read the context file: {reason}", path.display())]
    Read {
        /// The file. A part that does not exist may be a misplaced secret, so `…` replaces it.
        path: PathBuf,
        /// The operating system's error.
        reason: io::Error,
    },
    /// The file is not a context.
    #[error(
        "{}:{line}: this is not a valid context file (expected TOML with a list of endpoints, and the strings user, \
         password and ca): use a file from kvd init or kvctl user add --save",
        path.display()
    )]
    Syntax {
        /// The file.
        path: PathBuf,
        /// The line of the first error, starting at 1.
        line: usize,
    },
    /// The context has no endpoint.
    #[error(transparent)]
    Endpoints(#[from] NoEndpoints),
    /// The CA is invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl Context {
    /// Creates a context with a new random password.
    #[must_use]
    pub fn generate(endpoints: Vec<String>, user: String, ca: Option<String>) -> Self {
        let password = Secret(Alphanumeric.sample_string(&mut rand::rng(), PASSWORD_LENGTH));
        Self { endpoints, user, password, ca }
    }

    /// Reads a context file.
    ///
    /// # Errors
    /// [`ContextError`]: the file is unreadable or invalid.
    pub fn read(path: impl AsRef<Path>) -> Result<Self, ContextError> {
        let path = path.as_ref().to_owned();
        let bytes = read_small_file(&path)
            .map_err(|reason| ContextError::Read { path: shown_path(&path), reason })?;
        let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
        toml::from_str(&text).map_err(|error| {
            let before = text.bytes().take(error.span().map_or(0, |span| span.start));
            ContextError::Syntax { path, line: 1 + before.filter(|byte| *byte == b'\n').count() }
        })
    }

    /// The text of the file. The CA keeps its lines, so other programs can use the file as their CA file.
    #[must_use]
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("strings always serialize")
    }

    /// The login.
    #[must_use]
    pub fn credentials(&self) -> Credentials {
        Credentials::Password { user: self.user.clone(), password: self.password.clone() }
    }

    /// Creates a client that logs in as the context's user.
    ///
    /// # Errors
    /// [`ContextError`]: the CA is invalid, or there is no endpoint.
    pub fn client(&self, options: Options) -> Result<Client, ContextError> {
        let options = Options { credentials: Some(self.credentials()), ..options };
        let Some(ca) = &self.ca else { return Ok(Client::new(&self.endpoints, options)?) };
        let tls = Tls::load(TlsFiles { authority: ca.into(), identity: None })?;
        Ok(Client::with_connector(&self.endpoints, options, TlsConnector::new(TcpConnector, Arc::new(tls)))?)
    }
}
