//! Turns any bytes into well-formed messages. Random wire bytes hardly ever decode to a nested command.

use bytes::Bytes;
use libfuzzer_sys::arbitrary::{Arbitrary, Unstructured};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use std::sync::LazyLock;

static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let encoded: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
    DescriptorPool::decode(encoded).expect("valid descriptors")
});

/// The first inodes, chunks, sessions and users all have numbers below this.
const SMALL: u8 = 12;
const LIMITS: &[u64] =
    &[0o777, 0o6755, 4096, 1 << 20, 1 << 31, (1 << 32) - 1, 1 << 32, (1 << 63) - 1, 1 << 63, u64::MAX];
const NAMES: &[&str] = &[
    "a",
    "b",
    "c",
    "",
    "..",
    "/a/b",
    ".snapshots",
    "user.a",
    "system.posix_acl_access",
    "system.posix_acl_default",
];

fn descriptor<M>() -> MessageDescriptor {
    let (_, name) = std::any::type_name::<M>().rsplit_once("::").expect("a path");
    DESCRIPTORS.get_message_by_name(&format!("dfs.v1.{name}")).expect("a top-level message")
}

pub struct Generator<'a> {
    input: Unstructured<'a>,
    /// Numbers from earlier answers, such as the inodes of snapshots, which the fuzzer could not guess.
    learned: Vec<u64>,
    is_moderate: bool,
}

impl<'a> Generator<'a> {
    pub fn new(input: &'a [u8]) -> Self {
        Self { input: Unstructured::new(input), learned: Vec::new(), is_moderate: false }
    }

    pub fn is_exhausted(&self) -> bool {
        self.input.is_empty()
    }

    pub fn take<T: Arbitrary<'a> + Default>(&mut self) -> T {
        self.input.arbitrary().unwrap_or_default()
    }

    /// True for a quarter of all inputs.
    pub fn sometimes(&mut self) -> bool {
        self.take::<u8>() % 4 == 1
    }

    pub fn message<M: Message + Default>(&mut self) -> M {
        self.fill(&descriptor::<M>()).transcode_to().expect("its own descriptor")
    }

    pub fn optional_message<M: Message + Default>(&mut self) -> Option<M> {
        self.sometimes().then(|| self.message())
    }

    /// A message with only small numbers.
    pub fn moderate_message<M: Message + Default>(&mut self) -> M {
        self.is_moderate = true;
        let message = self.message();
        self.is_moderate = false;
        message
    }

    pub fn learn<M: Message>(&mut self, answer: &M) {
        let mut message = DynamicMessage::new(descriptor::<M>());
        message.transcode_from(answer).expect("its own descriptor");
        self.learn_value(&Value::Message(message));
    }

    fn learn_value(&mut self, value: &Value) {
        match value {
            Value::Message(message) => message.fields().for_each(|(_, value)| self.learn_value(value)),
            Value::List(values) => values.iter().for_each(|value| self.learn_value(value)),
            Value::U64(number) if *number >= u64::from(SMALL) && !self.learned.contains(number) => {
                self.learned.push(*number);
            }
            _ => {}
        }
    }

    fn fill(&mut self, descriptor: &MessageDescriptor) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());

        for oneof in descriptor.oneofs().filter(|oneof| !oneof.is_synthetic()) {
            if let Ok(field) = self.input.choose_iter(oneof.fields()) {
                message.set_field(&field, self.value(&field.kind()));
            }
        }

        for field in descriptor.fields() {
            if let Some(value) = self.field(&field) {
                message.set_field(&field, value);
            }
        }
        message
    }

    fn field(&mut self, field: &FieldDescriptor) -> Option<Value> {
        let is_in_oneof = field.containing_oneof().is_some_and(|oneof| !oneof.is_synthetic());
        if is_in_oneof || field.is_map() {
            return None;
        }

        if field.is_list() {
            let length = self.take::<u8>() % 4;
            return Some(Value::List((0..length).map(|_| self.value(&field.kind())).collect()));
        }

        let is_present = !field.supports_presence() || self.sometimes();
        is_present.then(|| self.value(&field.kind()))
    }

    fn value(&mut self, kind: &Kind) -> Value {
        match kind {
            Kind::Message(descriptor) => Value::Message(self.fill(descriptor)),
            Kind::Bool => Value::Bool(self.sometimes()),
            Kind::Bytes => Value::Bytes(self.bytes()),
            Kind::String => Value::String(String::from_utf8_lossy(&self.bytes()).into_owned()),
            Kind::Enum(_) => Value::EnumNumber((self.take::<u8>() % SMALL).into()),
            Kind::Uint64 | Kind::Fixed64 => Value::U64(self.number()),
            Kind::Uint32 | Kind::Fixed32 => Value::U32(self.number() as u32),
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(self.number() as i64),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(self.number() as i32),
            Kind::Double => Value::F64(self.take()),
            Kind::Float => Value::F32(self.take()),
        }
    }

    fn number(&mut self) -> u64 {
        let choice: u8 = self.take();
        let one_of = |numbers: &[u64]| numbers[usize::from(choice) % numbers.len()];

        match choice {
            0..64 => u64::from(choice % 2),
            _ if self.is_moderate => u64::from(choice % SMALL),
            192..224 if !self.learned.is_empty() => one_of(&self.learned),
            224..250 => one_of(LIMITS),
            250.. => self.take(),
            _ => u64::from(choice % SMALL),
        }
    }

    fn bytes(&mut self) -> Bytes {
        let choice: u8 = self.take();
        if choice < 240 {
            return NAMES[usize::from(choice) % NAMES.len()].into();
        }

        let length: u8 = self.take();
        (0..length).map(|_| self.take::<u8>()).collect()
    }
}
