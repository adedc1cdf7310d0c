"""How public models mark their thoughts."""

ANSWERING = "<|end|><|start|>assistant<|channel|>final<|message|>"
FORMATS = {  # thoughts and answer replace the braces
    "DeepSeek R1, Qwen 3": "<think>\n{}\n</think>\n\n{}",
    "Magistral": "[THINK]{}[/THINK]{}",
    "gpt-oss": f"<|channel|>analysis<|message|>{{}}{ANSWERING}{{}}",
    "Seed-OSS": "<seed:think>{}</seed:think>{}",
    "MiniMax M3": "<mm:think>{}</mm:think>{}",
    "K2 Think": "<think_fast>{}</think_fast>{}",
    "Reka Flash 3": "<reasoning>{}</reasoning>{}",
    "EXAONE Deep": "<thought>\n{}\n</thought>\n\n{}",
    "Marco-o1": "<Thought>\n{}\n</Thought>\n<Output>\n{}\n</Output>",
    "Reflection": "<thinking>{}</thinking>\n<output>{}</output>",
    "Granite 3.3": "<think>{}</think><response>{}</response>",
    "Unsloth's notebooks": "<start_working_out>{}<end_working_out><SOLUTION>{}</SOLUTION>",
    "Sky-T1, OpenThinker": "<|begin_of_thought|>{}<|end_of_thought|>\n\n"
    "<|begin_of_solution|>{}<|end_of_solution|>",
    "Command A": "<|START_THINKING|>{}<|END_THINKING|><|START_RESPONSE|>{}<|END_RESPONSE|>",
    "PLaMo 3": "<|plamo:begin_think:plamo|>{}<|plamo:end_think:plamo|>{}",
    "Kimi-VL": "◁think▷{}◁/think▷{}",
    "Gemma 4": "<|channel>thought\n{}<channel|>{}",
    "MedGemma": "<unused94>thought\n{}<unused95>{}",
    "Pangu": "[unused16]{}[unused17]{}",
    "Apertus": "<|inner_prefix|>{}<|inner_suffix|>{}",
    "Solar Open": "<|think|>{}<|end|><|begin|>assistant<|content|>{}",
    "s1": "<|im_start|>think\n{}\n<|im_start|>answer\n{}",
}
