//! Formats the commands in log entries to resemble `kvctl` subcommands.

use kv_client::command::{
    Command, Comparison, Delete, KeyRange, Keys, Operation, Put, Query, RangeQuery, Relation, Target,
    Transaction, prefix_end,
};

use crate::store::{AlarmCommand, AlarmKind};

/// Describes commands as text. The field is a function that formats a key or a value as one line.
#[derive(Clone, Copy)]
pub(super) struct CommandFormatter(pub(super) fn(&[u8]) -> String);

impl CommandFormatter {
    pub(super) fn command(self, command: &Command<'_>) -> String {
        match command {
            Command::Transaction(transaction) => self.transaction(transaction),
            Command::Compact { revision } => format!("compact {revision}"),
            Command::OpenSession => "open a session".to_owned(),
            Command::CloseSession { session } => format!("close session {session}"),
            Command::GrantLease { lease: 0, ttl_ms } => format!("grant a lease of {ttl_ms} ms"),
            Command::GrantLease { lease, ttl_ms } => format!("grant lease {lease:x} of {ttl_ms} ms"),
            Command::RevokeLease { lease } => format!("revoke lease {lease:x}"),
            Command::ExpireLeases { leases, .. } => {
                let ids: Vec<_> = leases.iter().map(|(lease, _)| format!("{lease:x}")).collect();
                format!("end the expired leases {}", ids.join(", "))
            }
            Command::SetDeadlines { deadlines, .. } if deadlines.is_empty() => {
                "advance the cluster time".to_owned()
            }
            Command::SetDeadlines { deadlines, .. } => {
                let ids: Vec<_> = deadlines.iter().map(|deadline| format!("{:x}", deadline.lease)).collect();
                format!("set the deadlines of the leases {}", ids.join(", "))
            }
            Command::SkipRevisions { to } => format!("skip the revisions before {to}"),
            Command::ChangeAccess { change, .. } => change.to_string(),
            Command::EndSessions { idle_since } => {
                format!("end the sessions idle since cluster time {idle_since} µs")
            }
        }
    }

    fn transaction(self, transaction: &Transaction<'_>) -> String {
        let Transaction { compare, then, or_else } = transaction;
        let join = |texts: Vec<String>, separator| texts.join(separator);
        let format_operations = |operations: &[Operation<'_>]| {
            join(operations.iter().map(|operation| self.operation(operation)).collect(), "; ")
        };
        if compare.is_empty() {
            return format_operations(then);
        }
        let conditions =
            join(compare.iter().map(|comparison| self.comparison(comparison)).collect(), " and ");
        let mut text = format!("if {conditions}");
        for (word, operations) in [("then", then), ("else", or_else)] {
            if !operations.is_empty() {
                text.push_str(&format!(" {word} {}", format_operations(operations)));
            }
        }
        text
    }

    fn comparison(self, comparison: &Comparison<'_>) -> String {
        let (property, constant) = match comparison.target {
            Target::Version(version) => ("version", version.to_string()),
            Target::CreateRevision(revision) => ("created", revision.to_string()),
            Target::ModRevision(revision) => ("modified", revision.to_string()),
            Target::Lease(lease) => ("lease", format!("{lease:x}")),
            Target::SignedLease(lease) => ("signed lease", lease.to_string()),
            Target::Value(value) => ("value", self.quoted(value)),
        };
        let relation = match comparison.relation {
            Relation::Equal => "=",
            Relation::NotEqual => "!=",
            Relation::Less => "<",
            Relation::Greater => ">",
        };
        format!("{property} {} {relation} {constant}", self.keys(&comparison.keys))
    }

    fn operation(self, operation: &Operation<'_>) -> String {
        match operation {
            Operation::Put(Put { key, value, lease, .. }) => {
                let value =
                    value.map_or_else(|| "with the same value".to_owned(), |value| self.quoted(value));
                let lease = match lease {
                    Some(0) => String::new(),
                    Some(lease) => format!(" with lease {lease:x}"),
                    None => " with the same lease".to_owned(),
                };
                format!("put {} {value}{lease}", self.quoted(key))
            }
            Operation::Delete(Delete { keys, .. }) => format!("del {}", self.keys(keys)),
            Operation::Append { key, value } => {
                format!("append {} {}", self.quoted(key), self.quoted(value))
            }
            Operation::Increment { key, delta } => format!("incr {} {delta}", self.quoted(key)),
            Operation::Read(Query::Get { key, .. }) => format!("get {}", self.quoted(key)),
            Operation::Read(Query::Range(RangeQuery { start, end, .. })) => {
                format!("get {}", self.keys(&Keys::Range(KeyRange { start, end })))
            }
            Operation::Transaction(nested) => format!("({})", self.transaction(nested)),
        }
    }

    fn keys(self, keys: &Keys<'_>) -> String {
        match keys {
            Keys::One(key) => self.quoted(key),
            Keys::Range(KeyRange { start, end }) if prefix_end(start) == *end => {
                format!("--prefix {}", self.quoted(start))
            }
            Keys::Range(KeyRange { start, end: [] }) => format!("from {}", self.quoted(start)),
            Keys::Range(KeyRange { start, end }) => {
                format!("from {} to before {}", self.quoted(start), self.quoted(end))
            }
        }
    }

    fn quoted(self, bytes: &[u8]) -> String {
        format!("\"{}\"", self.0(bytes))
    }
}

pub(super) fn format_extra_command(command: AlarmCommand) -> String {
    let (verb, alarm) = match command {
        AlarmCommand::RaiseAlarm(alarm) => ("raise", alarm),
        AlarmCommand::ClearAlarm(alarm) => ("clear", alarm),
    };
    let kind = match alarm.kind {
        AlarmKind::NoSpace => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
    };
    format!("{verb} the alarm {kind} of member {:016x}", alarm.member)
}

#[cfg(test)]
mod tests {
    use kv_client::format;

    use super::*;

    #[test]
    fn commands_are_formatted_like_kvctl_subcommands() {
        let formatter = CommandFormatter(format::text);
        let range = |start, end| Keys::Range(KeyRange { start, end });
        let delete = |keys| Operation::Delete(Delete { keys, previous: false });
        let lock = Transaction::of(Operation::put(b"lock", b"me"))
            .when(Comparison::absent(b"lock"))
            .when(Comparison::equal(b"a", Target::Value(b"\xff")))
            .or_else(Operation::get(b"lock"));
        for (transaction, text) in [
            (Transaction::of(Operation::put(b"a b", b"\"1\"\n")), r#"put "a b" "\"1\"\n""#),
            (lock, r#"if version "lock" = 0 and value "a" = "\xff" then put "lock" "me" else get "lock""#),
            (Transaction::of(delete(range(b"a/", b"a0"))), r#"del --prefix "a/""#),
            (Transaction::of(delete(range(b"a", b"c"))), r#"del from "a" to before "c""#),
            (Transaction::of(delete(range(b"", b""))), r#"del --prefix """#),
            (Transaction::of(Operation::Increment { key: b"n", delta: -2 }), r#"incr "n" -2"#),
            (
                Transaction::of(Operation::Put(Put {
                    key: b"a",
                    value: None,
                    lease: Some(26),
                    previous: true,
                })),
                r#"put "a" with the same value with lease 1a"#,
            ),
        ] {
            assert_eq!(formatter.command(&Command::Transaction(transaction)), text);
        }
        assert_eq!(formatter.command(&Command::RevokeLease { lease: 26 }), "revoke lease 1a");
    }
}
