-- Holds a request whose client may be a pod that has just started. HAProxy's own rules cannot wait for a map to change.
-- The map `flags` has the key `stale` while weave-npc does not answer, so that no new pod can enter `peers`.

local peers, flags = Map.new("${peers}", Map._str), Map.new("${flags}", Map._str)
local STEP_MS = 100
-- The waits for a pod's status, and for a restart of weave-npc.
local CURRENT_MS, STALE_MS = 2000, 60000
-- Each held request keeps a buffer, and a connection or stream that allowed clients may need.
local MAX_HELD, MAX_HELD_PER_CLIENT = 1000, 250
-- An aborted request is not resumed, so its entry in `held` has to expire.
local EXPIRY_S = 2

local held = {}

local function has_room(client)
    local total, own, now = 0, 0, core.now().sec
    for entry in pairs(held) do
        if now > entry.expires then
            held[entry] = nil
        else
            total, own = total + 1, own + (entry.client == client and 1 or 0)
        end
    end
    return total < MAX_HELD and own < MAX_HELD_PER_CLIENT
end

local function is_known(client)
    return not flags:lookup("stale") and peers:lookup(client)
end

core.register_action("await-client", { "http-req" }, function(txn)
    local entry, current_ms = { client = txn:get_var("txn.client") }, 0
    if is_known(entry.client) or not has_room(entry.client) then return end
    for _ = STEP_MS, STALE_MS, STEP_MS do
        entry.expires = core.now().sec + EXPIRY_S
        held[entry] = true
        core.msleep(STEP_MS)
        if not flags:lookup("stale") then current_ms = current_ms + STEP_MS end
        if is_known(entry.client) or current_ms >= CURRENT_MS then break end
    end
    held[entry] = nil
end)
