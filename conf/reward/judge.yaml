# LLM judge: a model behind an OpenAI-compatible API scores each response
defaults:
  - math
  - _self_
verdict: judge             # a response is correct if its score is 1
parts:
  accuracy: null           # without the math verifier
  judge:
    _target_: rlzoo.rewards.judges.judge.Judge
    weight: 1.0            # weight of this reward function in the total reward
    address: ???           # the API, such as https://api.openai.com/v1 or http://localhost:8000/v1
    model: ???             # the judge's name at that address
    instructions: null     # the request, with {question}, {response}, {answer} and any {COLUMN}; null: asks for a score from 0 to 1
    options: {temperature: 0.0}  # further fields of each request; models with a fixed temperature get none
    api_key_variable: null # environment variable with the API key; null: OPENAI_API_KEY for OpenAI and OPENAI_BASE_URL, and no key for other servers
    cache: ${run_dir}/judge  # folder of the replies; a resumed run gets the same ones
    max_requests: null     # requests of the whole run, which stops at the limit; null: no limit
    max_tokens: null       # tokens of all requests and replies, after which the run stops; null: no limit
    concurrency: 32        # concurrent requests per rank
    timeout: 120.0         # seconds that a request may take
