//! Executes a request and returns its response as a future, for the etcd API and for the node's own requests.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kv_client::protocol::Refusal;
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::reply::{CallId, Reply, ReplySink, ServiceResponse};
use super::request::Request;
use super::{Client, Service, Trace};

/// Receives the response to a single request.
struct Call {
    state: Mutex<State>,
    client: Arc<Client>,
}

struct State {
    sender: Option<oneshot::Sender<ServiceResponse>>,
    timeout_refusal: Refusal,
}

impl Call {
    fn state(&self) -> MutexGuard<'_, State> {
        // A panic never leaves the state invalid, so a poisoned lock is safe to use.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ReplySink for Call {
    fn client(&self) -> &Client {
        &self.client
    }

    fn is_awaited(&self, _call: CallId) -> bool {
        self.state().sender.as_ref().is_some_and(|sender| !sender.is_closed())
    }

    fn respond(&self, _call: CallId, mut response: ServiceResponse) {
        response.data = self.client.memory.charge_response(response.data);
        if let Some(sender) = self.state().sender.take() {
            // The send fails if the caller has stopped waiting, which is harmless.
            drop(sender.send(response));
        }
    }

    fn set_timeout_refusal(&self, _call: CallId, refusal: Refusal) {
        self.state().timeout_refusal = refusal;
    }
}

impl Service {
    /// Executes a request. The returned future waits for the response until the deadline of the request. If `client`
    /// has no memory for the response to a read, the service refuses the read with [`Refusal::Busy`].
    pub(crate) fn call(
        self: &Arc<Self>,
        request: Request,
        client: &Arc<Client>,
        trace: Option<Trace>,
    ) -> impl Future<Output = ServiceResponse> + use<> {
        let (sender, receiver) = oneshot::channel();
        let (deadline, timeout_refusal) = (request.context.deadline, request.timeout_refusal());
        let call = Arc::new(Call {
            state: Mutex::new(State { sender: Some(sender), timeout_refusal }),
            client: Arc::clone(client),
        });
        let submitted =
            self.perform(request, Reply::new(Arc::clone(&call) as _, CallId(0)).with_trace(trace));
        let service = Arc::clone(self);
        async move {
            let response = async {
                submitted.await;
                receiver.await
            };
            match timeout_at(deadline, response).await {
                Ok(Ok(response)) => response,
                _ => service.refused(call.state().timeout_refusal.clone()),
            }
        }
    }
}
