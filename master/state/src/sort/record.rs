//! The encoding of records. Bytes sort as the values do, and no encoding is a prefix of another of its type.
//!
//! It never outlives the process, and the scratch verifies what it reads, so decoding cannot fail.

/// A number below this is one byte. Any other is this plus its length, and then its bytes.
const LONG: u8 = 0xf7;
/// What follows a zero in a byte string: at its end, and elsewhere.
const END: u8 = 0;
const ESCAPED: u8 = 1;

pub trait Encode {
    fn encode(&self, out: &mut Vec<u8>);
}

pub trait Decode {
    fn decode(bytes: &mut &[u8]) -> Self;
}

/// Defines a struct that is encoded as the tuple of its fields.
macro_rules! record {
    ($(#[$doc:meta])* pub struct $name:ident { $($(#[$about:meta])* pub $field:ident: $type:ty,)* }) => {
        $(#[$doc])*
        pub struct $name {
            $($(#[$about])* pub $field: $type,)*
        }

        $crate::sort::record!($name: $($field),*);
    };
    ($name:ident: $($field:ident),*) => {
        impl $crate::sort::Encode for $name {
            fn encode(&self, out: &mut Vec<u8>) {
                $($crate::sort::Encode::encode(&self.$field, out);)*
            }
        }

        impl $crate::sort::Decode for $name {
            fn decode(bytes: &mut &[u8]) -> Self {
                Self { $($field: $crate::sort::Decode::decode(bytes),)* }
            }
        }
    };
}
pub(crate) use record;

#[inline]
pub fn take<'b>(bytes: &mut &'b [u8], length: usize) -> &'b [u8] {
    let (taken, rest) = bytes.split_at(length);
    *bytes = rest;
    taken
}

impl Encode for u64 {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        if *self < Self::from(LONG) {
            out.push(*self as u8);
            return;
        }

        // Copying a whole word needs no call.
        let unused = self.leading_zeros() as usize / 8;
        out.push(LONG + (8 - unused) as u8);
        out.extend_from_slice(&(*self << (8 * unused)).to_be_bytes());
        out.truncate(out.len() - unused);
    }
}

impl Decode for u64 {
    #[inline]
    fn decode(bytes: &mut &[u8]) -> Self {
        let first = take(bytes, 1)[0];
        if first < LONG {
            return first.into();
        }
        take(bytes, (first - LONG).into()).iter().fold(0, |number, byte| (number << 8) | Self::from(*byte))
    }
}

/// Encodes a type as another one.
macro_rules! encode_as {
    ($type:ty, $stored:ty, $to:expr, $from:expr) => {
        impl Encode for $type {
            #[inline]
            fn encode(&self, out: &mut Vec<u8>) {
                let to: fn(Self) -> $stored = $to;
                to(*self).encode(out);
            }
        }

        impl Decode for $type {
            #[inline]
            fn decode(bytes: &mut &[u8]) -> Self {
                let from: fn($stored) -> Self = $from;
                from(Decode::decode(bytes))
            }
        }
    };
}

encode_as!(bool, u64, u64::from, |number| number != 0);
encode_as!(u8, u64, u64::from, |number| number as u8);
encode_as!(u32, u64, u64::from, |number| number as u32);
// Negative numbers sort last.
encode_as!(i32, u32, i32::cast_unsigned, u32::cast_signed);
encode_as!(i128, (u64, u64), |number| ((number >> 64) as u64, number as u64), |(high, low)| {
    (i128::from(high) << 64) | i128::from(low)
});

impl Encode for Vec<u8> {
    fn encode(&self, out: &mut Vec<u8>) {
        for part in self.split(|byte| *byte == 0) {
            out.extend_from_slice(part);
            out.extend_from_slice(&[0, ESCAPED]);
        }
        out.pop();
        out.push(END);
    }
}

impl Decode for Vec<u8> {
    fn decode(bytes: &mut &[u8]) -> Self {
        let mut string = Self::new();
        loop {
            let length = bytes.iter().position(|byte| *byte == 0).expect("a string has an end");
            string.extend_from_slice(take(bytes, length));
            if take(bytes, 2)[1] == END {
                return string;
            }
            string.push(0);
        }
    }
}

impl<T: Encode> Encode for &T {
    fn encode(&self, out: &mut Vec<u8>) {
        T::encode(self, out);
    }
}

impl<T: Encode> Encode for Option<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        self.is_some().encode(out);
        if let Some(value) = self {
            value.encode(out);
        }
    }
}

impl<T: Decode> Decode for Option<T> {
    fn decode(bytes: &mut &[u8]) -> Self {
        bool::decode(bytes).then(|| T::decode(bytes))
    }
}

/// A message as a field. Its order has no meaning.
pub struct Proto<M>(pub M);

impl<M: prost::Message> Encode for Proto<M> {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode_to_vec().encode(out);
    }
}

impl<M: prost::Message + Default> Decode for Proto<M> {
    fn decode(bytes: &mut &[u8]) -> Self {
        let message: Vec<u8> = Decode::decode(bytes);
        Self(M::decode(message.as_slice()).expect("this process has encoded it"))
    }
}

macro_rules! tuple {
    ($($type:ident $index:tt),*) => {
        impl<$($type: Encode),*> Encode for ($($type,)*) {
            fn encode(&self, out: &mut Vec<u8>) {
                $(self.$index.encode(out);)*
            }
        }

        impl<$($type: Decode),*> Decode for ($($type,)*) {
            fn decode(bytes: &mut &[u8]) -> Self {
                ($($type::decode(bytes),)*)
            }
        }
    };
}

tuple!(A 0, B 1);
tuple!(A 0, B 1, C 2);
tuple!(A 0, B 1, C 2, D 3);

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn encoded(value: &impl Encode) -> Vec<u8> {
        let mut bytes = Vec::new();
        value.encode(&mut bytes);
        bytes
    }

    fn sample() -> impl Strategy<Value = (Vec<u8>, Option<u64>)> {
        let number = (any::<u64>(), 0_u32..64).prop_map(|(number, shift)| number >> shift);
        (prop::collection::vec(0_u8..2, 0..3), prop::option::of(number))
    }

    proptest! {
        #[test]
        fn records_keep_their_values_and_their_order(a in sample(), b in sample(), signed: (i32, i128)) {
            prop_assert_eq!(encoded(&a).cmp(&encoded(&b)), a.cmp(&b));

            let record = (a, signed);
            let decoded: ((Vec<u8>, Option<u64>), (i32, i128)) = Decode::decode(&mut &encoded(&record)[..]);
            prop_assert_eq!(decoded, record);
        }
    }
}
