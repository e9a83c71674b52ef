//! Executes a request and returns its response as a future, for the etcd API and for the node's own requests.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kv_client::protocol::Refusal;
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::reply::{Answered, CallId, Reply, ReplySink};
use super::request::Request;
use super::{Client, Service, Trace};

/// Receives the response to a single request.
struct Call {
    state: Mutex<State>,
    client: Arc<Client>,
}

struct State {
    answer: Option<oneshot::Sender<Answered>>,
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
        self.state().answer.as_ref().is_some_and(|answer| !answer.is_closed())
    }

    fn answer(&self, _call: CallId, mut answered: Answered) {
        answered.data = self.client.memory.unread(answered.data);
        if let Some(answer) = self.state().answer.take() {
            // The send fails if the caller has stopped waiting, which is harmless.
            drop(answer.send(answered));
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
    ) -> impl Future<Output = Answered> + use<> {
        let (answer, answered) = oneshot::channel();
        let (deadline, timeout_refusal) = (request.context.deadline, request.timeout_refusal());
        let call = Arc::new(Call {
            state: Mutex::new(State { answer: Some(answer), timeout_refusal }),
            client: Arc::clone(client),
        });
        let submitted = self.perform(request, Reply::new(Arc::clone(&call) as _, CallId(0)).traced(trace));
        let service = Arc::clone(self);
        async move {
            let answered = async {
                submitted.await;
                answered.await
            };
            match timeout_at(deadline, answered).await {
                Ok(Ok(answered)) => answered,
                _ => service.refused(call.state().timeout_refusal.clone()),
            }
        }
    }
}
