-- Holds a request whose client may be a pod that has just started. HAProxy's own rules cannot wait for a map to change.
-- The map `flags` has the key `stale` while weave-npc does not answer, so that no new pod can enter `peers`.

local peers, flags = Map.new("${peers}", Map._str), Map.new("${flags}", Map._str)
local STEP_MS = 50
-- The waits for a pod's status, and for a restart of weave-npc.
local CURRENT_MS, STALE_MS = 2000, 60000

core.register_action("await-client", { "http-req" }, function(txn)
    local client, current_ms = txn.c:hex(txn.f:src()), 0
    for _ = STEP_MS, STALE_MS, STEP_MS do
        local is_stale = flags:lookup("stale")
        if not is_stale and peers:lookup(client) then return end
        -- Long waits must leave connections for the clients that are allowed.
        if not is_stale or txn.f:fe_conn() > ${connections} / 2 then
            if current_ms >= CURRENT_MS then return end
            current_ms = current_ms + STEP_MS
        end
        core.msleep(STEP_MS)
    end
end)
