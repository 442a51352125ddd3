//! Applies the settings of a client to its connection (RFC 9113 section 6.5.2).

use super::{
    CallPlan,
    driver::ConnectionError,
    frame::{self, setting},
    reader::{FLOW_CONTROL, PROTOCOL},
    state::ConnectionState,
};

/// Applies a setting other than the initial window. Ignores unknown ones.
pub(super) fn apply_setting<P: CallPlan>(
    state: &mut ConnectionState<P>,
    name: u16,
    value: u32,
) -> Result<(), ConnectionError> {
    match name {
        setting::HEADER_TABLE_SIZE => state.encoder.on_table_size(value),
        setting::ENABLE_PUSH if value > 1 => return Err(PROTOCOL),
        setting::MAX_FRAME_SIZE => {
            let allowed = frame::FRAME_BYTES_MAX..1 << 24;
            if !allowed.contains(&(value as usize)) {
                return Err(PROTOCOL);
            }
            // Longer frames would delay the data of other streams.
            state.frame_max = (value as usize).min(4 * frame::FRAME_BYTES_MAX);
        }
        _ => {}
    }
    Ok(())
}

/// Sets the initial window of new streams and adjusts existing streams by the difference.
pub(super) fn set_window<P: CallPlan>(
    state: &mut ConnectionState<P>,
    window: i64,
) -> Result<(), ConnectionError> {
    if window > frame::WINDOW_MAX {
        return Err(FLOW_CONTROL);
    }
    let increment = window - std::mem::replace(&mut state.stream_window, window);
    for stream in state.streams.values_mut() {
        stream.window += increment;
        if stream.window > frame::WINDOW_MAX {
            return Err(FLOW_CONTROL);
        }
        stream.wake_sender();
    }
    Ok(())
}
