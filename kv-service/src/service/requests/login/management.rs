//! Changes and lists the users and roles.

use std::sync::Arc;

use kv_client::command::{AccessChange, AccessError, Command, Secret, UserId};
use kv_client::protocol::{Answer, Credentials, Refusal, encode_head};
use tokio::task::yield_now;

use crate::service::reply::Reply;
use crate::service::{Caller, Service, Work};
use crate::store::VERSION_3;
use crate::tasks::workers::spawn;

impl Service {
    /// Changes the users and roles. Calculates the hash of a password first, because the log must
    /// not contain the password itself.
    pub(in crate::service) fn change_access(
        self: &Arc<Self>,
        change: AccessChange,
        user: UserId,
        reply: Reply,
    ) {
        let service = Arc::clone(self);
        spawn(async move {
            if change == AccessChange::Disable {
                match reply.wait(Box::pin(service.check_may_disable())).await {
                    Some(Ok(())) => {}
                    Some(Err(refusal)) => return reply.send(service.refused(refusal)),
                    None => return,
                }
            }
            let supports_bcrypt = service.cluster_version() >= Some(VERSION_3);
            let bcrypt_cost = service.parts.config.bcrypt_cost.filter(|_| supports_bcrypt);
            let hashing = Box::pin(service.logins.hash_password(change, bcrypt_cost));
            let Some(hashed) = reply.wait(hashing).await else { return };
            let Some(change) = hashed else {
                return reply.send(service.refused(Refusal::Busy));
            };
            let command =
                Command::ChangeAccess { secret: Box::new(rand::random()), change: Box::new(change) };
            let mut body = Vec::new();
            command.encode(&mut body).expect("names and keys are within their limits");
            service
                .write(
                    crate::service::Identity::None,
                    Caller { user, ..Caller::default() },
                    body.into(),
                    crate::service::Share::none(),
                    reply,
                )
                .await;
        });
    }

    /// Responds with the users and roles that `user` may see.
    pub(in crate::service) fn show_access(self: &Arc<Self>, user: UserId, reply: Reply) {
        let service = Arc::clone(self);
        self.workers().spawn(async move {
            let response = async {
                if let Err(refusal) = service.catch_up().await {
                    return service.refused(refusal);
                }
                let _permit = service.permit(reply.client(), Work::Read).await;
                // Yield while holding the permit. Otherwise no other request would ever have to wait for the permit, so
                // it would limit nothing.
                yield_now().await;
                match service.access().list(user) {
                    Ok(list) => service.response(Ok(Answer::Access), encode_head(&list).into()),
                    Err(error) => service.refused(Refusal::Access(error)),
                }
            };
            reply.send_when_ready(response).await;
        });
    }

    /// Changes the password of `user`, if `current` is the current one.
    pub(in crate::service) fn change_password(
        self: &Arc<Self>,
        current: Secret,
        new: Secret,
        user: UserId,
        reply: Reply,
    ) {
        let service = Arc::clone(self);
        spawn(async move {
            let verify = async {
                let name =
                    service.access().name(user).ok_or(Refusal::Access(AccessError::NoUser))?.to_owned();
                let credentials = Credentials::Password { user: name.clone(), password: current };
                match service.log_in(&credentials, reply.client().source).await? == user {
                    true => Ok(name),
                    false => Err(Refusal::Access(AccessError::WrongPassword)),
                }
            };
            match reply.wait(Box::pin(verify)).await {
                Some(Ok(name)) => {
                    service.change_access(AccessChange::SetPassword { name, password: new }, user, reply)
                }
                Some(Err(refusal)) => reply.send(service.refused(refusal)),
                None => {}
            }
        });
    }

    /// Responds with the usage of the roles that `user` may see.
    pub(in crate::service) fn show_role_usage(self: &Arc<Self>, user: UserId, reply: Reply) {
        let service = Arc::clone(self);
        self.workers().spawn(async move {
            let measure = async {
                service.catch_up().await?;
                let _permit = service.permit(reply.client(), Work::Read).await;
                let store = service.clone_store().await?;
                let access = store.access();
                let is_root = access.rights(user).map_err(Refusal::Access)?.everything().is_ok();
                let own = access.name(user).and_then(|name| access.roles_of(name));
                let usage = store.role_usage(|role| is_root || own.is_some_and(|own| own.contains(role)));
                Ok(service.response(Ok(Answer::Access), encode_head(&usage).into()))
            };
            reply
                .send_when_ready(async { measure.await.unwrap_or_else(|refusal| service.refused(refusal)) })
                .await;
        });
    }
}
