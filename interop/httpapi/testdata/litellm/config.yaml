# The environment has the address of the test's provider.
model_list:
- {model_name: gpt, litellm_params: {model: openai/gpt-4o}, model_info: &window {max_input_tokens: 30000}}
- {model_name: claude, litellm_params: {model: anthropic/claude-sonnet-4-5}, model_info: *window}
- {model_name: gemini, litellm_params: {model: gemini/gemini-2.5-flash}}
- {model_name: local, litellm_params: {model: hosted_vllm/unknown}}
- {model_name: embed, litellm_params: {model: openai/text-embedding-3-small, max_retries: 2}}
- {model_name: free, litellm_params: {model: openai/gpt-4o}, model_info: {tkcoord_free: true}}
- {model_name: down, litellm_params: {model: openai/gpt-4o, api_base: os.environ/CLOSED_URL}}
- model_name: free-and-down
  litellm_params: {model: openai/gpt-4o, api_base: os.environ/CLOSED_URL}
  model_info: {tkcoord_free: true}
- {model_name: throttled, litellm_params: {model: openai/gpt-4o}}
- {model_name: claude-or-gpt, litellm_params: {model: anthropic/claude-sonnet-4-5}}
- {model_name: keepalive, litellm_params: {model: openai/gpt-4o, keepalive_seconds: 5}}
- {model_name: openai/*, litellm_params: {model: openai/*}}
- {model_name: gpt-down-or-claude, litellm_params: {model: openai/gpt-4o, api_base: os.environ/CLOSED_URL}}
- {model_name: gpt-down-or-local, litellm_params: {model: openai/gpt-4o, api_base: os.environ/CLOSED_URL}}
router_settings:
  num_retries: 1
  disable_cooldowns: true
  model_group_alias: {alias: claude}
  fallbacks:
  - {free-and-down: [gpt]}
  - {throttled: [gpt]}
  - {claude-or-gpt: [gpt]}
  - {gpt-down-or-claude: [claude]}
  - {gpt-down-or-local: [local]}
general_settings:
  master_key: sk-only-for-this-test-0123456789
  always_include_stream_usage: os.environ/ALWAYS_INCLUDE_USAGE
  custom_auth: auth.authenticate
litellm_settings:
  callbacks: os.environ/HOOK
  cache: true
  cache_params: {type: local}
  telemetry: false
