//! Decodes the response to each kind of request, and checks its type.

use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::command::records::{Page, Record};
use crate::command::{KeyValues, Outcome};
use crate::error::Problem;
use crate::protocol::{Answer, Member, decode_head};
use crate::response::Versioned;

/// A frame's tail (its raw payload) is copied if it has fewer bytes than this. Without the copy, a
/// short value would keep the whole read buffer in memory.
const COPY_BELOW: usize = 4096;

pub(super) fn outcome(answer: Answer, tail: Bytes) -> Result<(Outcome, Bytes), Problem> {
    match answer {
        Answer::Applied(outcome) => Ok((outcome, copy_if_small(tail))),
        _ => Err(Problem::Unexpected { expected: "outcome of a command" }),
    }
}

pub(super) fn value(answer: Answer, tail: Bytes) -> Result<Option<Versioned>, Problem> {
    match answer {
        Answer::Value(meta) => Ok(meta.map(|meta| Versioned { bytes: copy_if_small(tail), meta })),
        _ => Err(Problem::Unexpected { expected: "value" }),
    }
}

pub(super) fn page(answer: Answer, tail: Bytes) -> Result<Page, Problem> {
    let Answer::Page { count, more, total } = answer else {
        return Err(Problem::Unexpected { expected: "page" });
    };
    let tail = copy_if_small(tail);
    let records = KeyValues::new(&tail).map(|pair| pair.map(|pair| Record::from_pair(pair, &tail)));
    let records = records.collect::<Result<Vec<_>, _>>().map_err(Problem::Page)?;
    if records.len() != count as usize || (more && records.is_empty()) {
        return Err(Problem::Unexpected { expected: "page with the stated number of records" });
    }
    Ok(Page { records, more, total })
}

pub(super) fn status<T: DeserializeOwned>(answer: Answer, tail: Bytes) -> Result<T, Problem> {
    match answer {
        Answer::Status => serde_json::from_slice(&tail).map_err(|error| Problem::Status(Arc::new(error))),
        _ => Err(Problem::Unexpected { expected: "status" }),
    }
}

pub(super) fn members(answer: Answer, _tail: Bytes) -> Result<Vec<Member>, Problem> {
    match answer {
        Answer::Members(members) => Ok(members),
        _ => Err(Problem::Unexpected { expected: "list of members" }),
    }
}

pub(super) fn members_changed(answer: Answer, _tail: Bytes) -> Result<(), Problem> {
    match answer {
        Answer::MembersChanged => Ok(()),
        _ => Err(Problem::Unexpected { expected: "confirmation of the membership change" }),
    }
}

pub(super) fn leader_moved(answer: Answer, _tail: Bytes) -> Result<u64, Problem> {
    match answer {
        Answer::LeaderMoved { to } => Ok(to),
        _ => Err(Problem::Unexpected { expected: "id of the new leader" }),
    }
}

pub(super) fn access<T: DeserializeOwned>(answer: Answer, tail: Bytes) -> Result<T, Problem> {
    match answer {
        Answer::Access => decode_head(&tail).map_err(Problem::Head),
        _ => Err(Problem::Unexpected { expected: "list of users and roles" }),
    }
}

fn copy_if_small(tail: Bytes) -> Bytes {
    if tail.len() < COPY_BELOW { Bytes::copy_from_slice(&tail) } else { tail }
}
