//! The stored form of a whole cluster state: JSON, compressed with zstd once it is large.

use std::io::{self, BufReader, BufWriter, Read};

use serde::Serialize;
use serde::de::DeserializeOwned;

use orchestrator_state::State;

const COMPRESSED_FROM_VMS: usize = 1000;
const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const BUFFER_BYTES: usize = 128 << 10;

/// `value` contains `state`. The JSON of a large one is never in memory as a whole.
pub fn encode(value: &impl Serialize, state: &State) -> io::Result<Vec<u8>> {
    // Older nodes read only JSON.
    if state.schema < 11 || state.vms.len() < COMPRESSED_FROM_VMS {
        return Ok(serde_json::to_vec(value)?);
    }
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, zstd::Encoder::new(Vec::new(), 1)?);
    writer.get_mut().include_checksum(true)?;
    serde_json::to_writer(&mut writer, value)?;
    writer.into_inner()?.finish()
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    Ok(serde_json::from_reader(json(bytes)?)?)
}

pub(super) fn json(bytes: &[u8]) -> io::Result<BufReader<Box<dyn Read + '_>>> {
    let reader: Box<dyn Read> = if bytes.starts_with(&MAGIC) {
        Box::new(zstd::Decoder::with_buffer(bytes)?)
    } else {
        Box::new(bytes)
    };
    Ok(BufReader::with_capacity(BUFFER_BYTES, reader))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_state_is_compressed_only_once_every_node_can_read_that() {
        let mut state = State::default();
        for number in 0..COMPRESSED_FROM_VMS {
            let spec: blixard_api::model::VmSpec = serde_json::from_value(
                serde_json::json!({"name": format!("vm-{number}"), "kernel": "/k"}),
            )
            .unwrap();
            state
                .vms
                .insert(spec.name.clone(), orchestrator_state::Vm::new(spec, 0));
        }
        for schema in [10, 11] {
            state.schema = schema;
            let bytes = encode(&state, &state).unwrap();
            assert_eq!(bytes.starts_with(&MAGIC), schema == 11);
            assert_eq!(decode::<State>(&bytes).unwrap().vms, state.vms);
            assert!(decode::<State>(&bytes[..bytes.len() - 1]).is_err());
        }
    }
}
