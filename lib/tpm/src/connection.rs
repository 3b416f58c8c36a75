//! A blocking connection to a TPM.
//!
//! Every handle returned by a command is flushed when the connection is dropped. A TPM may have as few as three object
//! slots, and they are freed automatically only when the kernel's resource manager is used.

use std::io::{self, Read as _, Write as _};

use mintmark_runtime::disk::Device;
use tpm2_protocol::basic::TpmHandle;
use tpm2_protocol::constant::TPM_MAX_COMMAND_SIZE;
use tpm2_protocol::data::{TpmRcBase, TpmSt, TpmsAuthCommand};
use tpm2_protocol::frame::{
    TpmFlushContextCommand, TpmFlushContextResponse, TpmFrame, TpmResponse, TpmUnmarshalBody,
    tpm_marshal_command,
};
use tpm2_protocol::{TpmMarshal, TpmResult, TpmUnmarshal as _, TpmWriter};

use crate::error::TpmError;

/// Maximum number of attempts for a command when the TPM keeps requesting a retry.
const ATTEMPTS_MAX: usize = 8;

pub(crate) struct Connection {
    device: Box<dyn Device>,
    handles: Vec<TpmHandle>,
}

impl Connection {
    pub(crate) fn new(device: Box<dyn Device>) -> Self {
        let handles = Vec::new();
        Self { device, handles }
    }

    pub(crate) fn call<R: TpmUnmarshalBody>(
        &mut self,
        command: &impl TpmFrame,
        sessions: &[TpmsAuthCommand],
    ) -> Result<R, TpmError> {
        let tag = match sessions {
            [] => TpmSt::NoSessions,
            _ => TpmSt::Sessions,
        };
        let mut buffer = [0; TPM_MAX_COMMAND_SIZE];
        let mut writer = TpmWriter::new(&mut buffer);
        tpm_marshal_command(command, tag, sessions, &mut writer)?;
        let mut attempts = 1;
        loop {
            let response = self.exchange(writer.as_bytes()).map_err(|error| {
                // Skip flushing, because on a broken connection it would only cause more timeouts.
                self.handles.clear();
                TpmError::Io(error)
            })?;
            // Record the handle first, so that it is flushed even if the rest of the response is malformed.
            if R::HANDLES > 0
                && let Ok((handle, _)) = TpmHandle::unmarshal(TpmResponse::cast(&response)?.body())
            {
                self.handles.push(handle);
            }
            match parse_response(&response) {
                Err(error) if is_transient(&error) && attempts < ATTEMPTS_MAX => attempts += 1,
                result => return result,
            }
        }
    }

    fn exchange(&mut self, command: &[u8]) -> io::Result<Vec<u8>> {
        self.device.write_all(command)?;
        // Read the whole response in one call, because older kernels discard any data left after the first read.
        let mut response = vec![0; TPM_MAX_COMMAND_SIZE];
        let mut length = 0;
        loop {
            match self.device.read(&mut response[length..]) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => length += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            }
            if let [_, _, a, b, c, d, ..] = response[..length] {
                let announced = u32::from_be_bytes([a, b, c, d]) as usize;
                if announced <= length || announced > response.len() {
                    response.truncate(length);
                    return Ok(response);
                }
            }
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        while let Some(flush_handle) = self.handles.pop() {
            let handles = [];
            let command = TpmFlushContextCommand {
                handles,
                flush_handle,
            };
            // Continue with the remaining handles even if one cannot be flushed.
            let _ = self.call::<TpmFlushContextResponse>(&command, &[]);
        }
    }
}

/// Parses a TPM response as the response type `R`.
///
/// # Errors
/// If the response is malformed, or reports a failure.
pub fn parse_response<R: TpmUnmarshalBody>(bytes: &[u8]) -> Result<R, TpmError> {
    let response = TpmResponse::cast(bytes)?;
    match response.rc()? {
        code if code.base() == TpmRcBase::Success => Ok(response.unmarshal()?),
        code => Err(TpmError::Rejected(R::CC, code)),
    }
}

fn is_transient(error: &TpmError) -> bool {
    use TpmRcBase::{Retry, Testing, Yielded};
    matches!(error.response_code(), Some(Retry | Testing | Yielded))
}

pub(crate) fn marshal(value: &impl TpmMarshal) -> TpmResult<Vec<u8>> {
    let mut buffer = [0; TPM_MAX_COMMAND_SIZE];
    let mut writer = TpmWriter::new(&mut buffer);
    value.marshal(&mut writer)?;
    Ok(writer.as_bytes().to_vec())
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::sync::{Arc, Mutex};

    use tpm2_protocol::frame::{TpmContextLoadResponse, TpmNvReadPublicCommand};

    use super::*;

    const SUCCESS: &str = "80010000000a00000000";
    const RETRY: &str = "80010000000a00000922";
    const HANDLE: &str = "80010000000e0000000080000001";
    const FLUSH: &str = "80010000000e0000016580000001";

    /// Returns one response for each command, a byte at a time, and records the commands.
    struct ScriptedDevice {
        responses: VecDeque<&'static str>,
        unread: VecDeque<u8>,
        commands: Arc<Mutex<Vec<String>>>,
    }

    impl io::Write for ScriptedDevice {
        fn write(&mut self, command: &[u8]) -> io::Result<usize> {
            self.commands.lock().unwrap().push(hex::encode(command));
            let response = self.responses.pop_front().unwrap_or_default();
            self.unread = hex::decode(response).unwrap().into();
            Ok(command.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl io::Read for ScriptedDevice {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.unread.read(&mut buffer[..1])
        }
    }

    /// Sends one command whose response has a handle, and drops the connection.
    fn run(responses: &[&'static str]) -> (Result<(), TpmError>, Vec<String>) {
        let commands = Arc::<Mutex<Vec<String>>>::default();
        let mut connection = Connection::new(Box::new(ScriptedDevice {
            responses: responses.iter().copied().collect(),
            unread: VecDeque::new(),
            commands: Arc::clone(&commands),
        }));
        let handles = [1.into()];
        let result =
            connection.call::<TpmContextLoadResponse>(&TpmNvReadPublicCommand { handles }, &[]);
        drop(connection);
        let commands = commands.lock().unwrap().clone();
        (result.map(drop), commands)
    }

    #[test]
    fn a_handle_is_flushed_even_if_its_response_is_malformed() {
        let with_trailing_byte = "80010000000f000000008000000100";
        for (response, is_valid) in [(HANDLE, true), (with_trailing_byte, false)] {
            let (result, commands) = run(&[response, SUCCESS]);
            assert_eq!(result.is_ok(), is_valid);
            assert_eq!(commands[1..], [FLUSH]);
        }
    }

    #[test]
    fn a_busy_tpm_is_retried_a_limited_number_of_times() {
        run(&[RETRY, RETRY, HANDLE, SUCCESS]).0.unwrap();
        let (result, commands) = run(&[RETRY; 20]);
        assert!(result.unwrap_err().to_string().contains("TPM_RC_RETRY"));
        assert_eq!(commands.len(), ATTEMPTS_MAX);
    }

    #[test]
    fn truncated_and_oversized_responses_are_errors() {
        for response in ["", "8001", "80010000000e00000000", "8001ffffffff00000000"] {
            assert!(run(&[response]).0.is_err(), "{response}");
        }
    }
}
