//! Creates random inputs that are valid, or almost valid.

use base64::prelude::{BASE64_STANDARD, Engine};
use prost::encoding::{WireType, encode_key, encode_varint};
use raft_core::rng::Rng;

const NUMBERS: [i64; 12] = [0, 1, 1, 2, 3, 4, 7, -1, 1 << 31, 1 << 32, i64::MAX, i64::MIN];
const KEYS: [&[u8]; 9] = [b"", b"\0", b"a", b"app/", b"app/1", b"app0", b"secret", b"shared", b"\xff"];

/// The fields of JSON requests. `K` stands for a key, `N` for a number, `B` for a flag, and `M` for another
/// message. No field contains the address of a member, because the node would connect to it.
const FIELDS: &str = r#"key:K range_end:K value:K name:K limit:N revision:N lease:N ID:N TTL:N sort_order:N
    sort_target:N min_mod_revision:N max_create_revision:N version:N target:N result:N start_revision:N
    watch_id:N rev:N action:N permType:N filters:[N,N] prev_kv:B keys:B count_only:B serializable:B
    ignore_value:B ignore_lease:B fragment:B role:"app" user:"ann" name:"app" perm:M leader:M compare:[M]
    create_request:M cancel_request:M progress_request:M success:[{"request_put":M},{"request_range":M}]
    success:[{"request_txn":M}] failure:[{"request_delete_range":M}] other:null"#;

pub(super) struct Inputs(pub(super) Rng);

impl Inputs {
    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.0.below(bound as u64) as usize
    }

    pub(super) fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())].clone()
    }

    /// Changes some bytes at random. Half of the calls return the input unchanged.
    pub(super) fn mutate(&mut self, bytes: impl Into<Vec<u8>>) -> Vec<u8> {
        let mut bytes = bytes.into();
        while !bytes.is_empty() && self.below(2) == 0 {
            let at = self.below(bytes.len());
            let part = at..bytes.len().min(at + 1 + self.below(16));
            let new = match self.below(7) {
                0 => Vec::new(),
                1 => bytes[part.clone()].repeat(self.pick(&[2, 10, 300])),
                2 => self.pick(&NUMBERS).to_string().into_bytes(),
                3 => vec![self.pick(&[0, 0x7f, 0x80, 0xff]); part.len()],
                4 => ["é".as_bytes(), &bytes[part.clone()]].concat(),
                _ => [&[bytes[at] ^ (1 << self.below(8))], &bytes[at + 1..part.end]].concat(),
            };
            bytes.splice(part, new);
        }
        bytes
    }

    /// Creates a JSON message with at most `depth` levels of nested messages.
    pub(super) fn json(&mut self, depth: u32) -> String {
        let mut fields = Vec::new();
        for (name, template) in FIELDS.split_whitespace().filter_map(|field| field.split_once(':')) {
            // Include `key` four times in five, and each other field one time in five.
            let is_rare = name != "key";
            if (self.below(5) == 0) == is_rare && (depth > 0 || !template.contains('M')) {
                let fill = |letter| match letter {
                    'K' => format!("{:?}", BASE64_STANDARD.encode(self.pick(&KEYS))),
                    'N' => self.pick(&NUMBERS).to_string(),
                    'B' => self.pick(&[true, false]).to_string(),
                    'M' => self.json(depth - 1),
                    other => other.to_string(),
                };
                fields.push(format!("{name:?}:{}", template.chars().map(fill).collect::<String>()));
            }
        }
        format!("{{{}}}", fields.join(","))
    }

    /// Creates a random Protobuf message. The lowest field numbers hold keys or nested messages, as they do
    /// in most etcd requests.
    pub(super) fn protobuf(&mut self, depth: u32) -> Vec<u8> {
        let (mut message, bytes_fields) = (Vec::new(), self.pick(&[0, 2, 2, 4]));
        for field in 1..14 {
            if field <= bytes_fields && self.below(3) > 0 {
                let is_nested = depth > 0 && self.below(2) == 0;
                let bytes = if is_nested { self.protobuf(depth - 1) } else { self.pick(&KEYS).to_vec() };
                prost::encoding::bytes::encode(field, &bytes, &mut message);
            } else if field > bytes_fields && self.below(3) == 0 {
                encode_key(field, WireType::Varint, &mut message);
                encode_varint(self.pick(&NUMBERS).cast_unsigned(), &mut message);
            }
        }
        message
    }
}
