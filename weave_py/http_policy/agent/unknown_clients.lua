-- Holds a request whose client may be a pod that has just started. HAProxy's own rules cannot wait for a map to change.
-- `proc.stale` is true while weave-npc does not answer, so that no new pod can enter the map.

local peers = Map.new((...), Map._str)
local STEP_MS = 50
-- For a pod's status to arrive, and for a restart of weave-npc.
local CURRENT_MS, STALE_MS = 2000, 60000

core.register_action("await-client", { "http-req" }, function(txn)
    local client, current_ms = txn.c:hex(txn.f:src()), 0
    for waited_ms = STEP_MS, STALE_MS, STEP_MS do
        if not txn:get_var("proc.stale") then
            if current_ms >= CURRENT_MS or peers:lookup(client) then return end
            current_ms = current_ms + STEP_MS
        end
        core.msleep(STEP_MS)
    end
end)
