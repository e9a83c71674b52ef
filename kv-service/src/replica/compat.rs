//! The constructors of earlier releases, as wrappers of [`ReplicaBuilder`]. They are hidden rather than deprecated, so
//! that programs that call them compile without a warning.

use super::{
    Application, DiskApplication, DiskReplica, ExtraOptions, Listener, Options, Replica, ReplicaBuilder,
    Simple, StartError, StateMachine,
};

fn builder(options: Options, extra: ExtraOptions) -> ReplicaBuilder {
    ReplicaBuilder { options, extra, listener: None }
}

impl<A: Application> Replica<Simple<A>> {
    #[doc(hidden)]
    pub async fn start(options: Options, application: A) -> Result<Self, StartError> {
        ReplicaBuilder::new(options).start(application).await
    }
}

impl<M: StateMachine> Replica<M> {
    #[doc(hidden)]
    pub async fn start_with(options: Options, state_machine: M) -> Result<Self, StartError> {
        ReplicaBuilder::new(options).start_state_machine(state_machine).await
    }

    #[doc(hidden)]
    pub async fn start_with_extra(
        options: Options,
        extra: ExtraOptions,
        state_machine: M,
    ) -> Result<Self, StartError> {
        builder(options, extra).start_state_machine(state_machine).await
    }

    #[doc(hidden)]
    pub async fn start_on(
        listener: impl Listener,
        options: Options,
        extra: ExtraOptions,
        state_machine: M,
    ) -> Result<Self, StartError> {
        builder(options, extra).listener(listener).start_state_machine(state_machine).await
    }
}

impl<A: DiskApplication> DiskReplica<A> {
    #[doc(hidden)]
    pub async fn start(options: Options, extra: ExtraOptions, application: A) -> Result<Self, StartError> {
        builder(options, extra).start_on_disk(application).await
    }

    #[doc(hidden)]
    pub async fn start_on(
        listener: impl Listener,
        options: Options,
        extra: ExtraOptions,
        application: A,
    ) -> Result<Self, StartError> {
        builder(options, extra).listener(listener).start_on_disk(application).await
    }
}
