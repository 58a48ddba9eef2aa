"""What single features of dfs cost, on clusters from `dfs local up`. Each benchmark yields lines of text."""
